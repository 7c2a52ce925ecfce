"""Add the submitter to a result's key, so that another user's result cannot displace the claim holder's.

The table holds only results that are waiting for the projection. Rows written by the older code have no owner
and are treated as before. Runs before the code is deployed.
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
        # Django cannot alter a composite primary key.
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
