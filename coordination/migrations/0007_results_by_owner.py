"""A result is kept by who handed it in, so that a stranger's takes no holder's place. Runs before the code.

The table holds only results that wait for the projection. What the older code writes has no owner, and counts as it did.
"""

from django.db import migrations, models

KEY = (
    "ALTER TABLE coordination_taskresult DROP CONSTRAINT coordination_taskresult_pkey,"
    " ADD PRIMARY KEY (task_id, claim_token{})"
)


class Migration(migrations.Migration):
    dependencies = [
        ("coordination", "0006_orderings_of_long_lists"),
    ]

    operations = [
        migrations.AddField(
            model_name="taskresult",
            name="owner",
            field=models.TextField(blank=True, db_default="", default=""),
        ),
        # Django does not change a primary key of several columns.
        migrations.RunSQL(
            KEY.format(", owner"),
            KEY.format(""),
            state_operations=[
                migrations.AlterField(
                    model_name="taskresult",
                    name="pk",
                    field=models.CompositePrimaryKey(
                        "task_id",
                        "claim_token",
                        "owner",
                        blank=True,
                        editable=False,
                        primary_key=True,
                        serialize=False,
                    ),
                ),
            ],
        ),
    ]
