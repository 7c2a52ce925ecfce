"""An index that makes the keys of tasks unique and finds them by their beginning. Runs before or after the code."""

from django.db import migrations, models

NAME = "task_once_a_key"


class Migration(migrations.Migration):
    atomic = False  # tasks are written meanwhile

    dependencies = [
        ("coordination", "0008_indexes_without_nulls"),
    ]

    operations = [
        # What a run that was cut short left.
        migrations.RunSQL(f"DROP INDEX CONCURRENTLY IF EXISTS {NAME}", migrations.RunSQL.noop),
        migrations.RunSQL(
            f"CREATE UNIQUE INDEX CONCURRENTLY {NAME} ON coordination_distributedtask"
            " (idempotency_key varchar_pattern_ops)",
            f"DROP INDEX CONCURRENTLY IF EXISTS {NAME}",
            state_operations=[
                migrations.AddConstraint(
                    "distributedtask",
                    models.UniqueConstraint(
                        fields=("idempotency_key",), name=NAME, opclasses=("varchar_pattern_ops",)
                    ),
                )
            ],
        ),
    ]
