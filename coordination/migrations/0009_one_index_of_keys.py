"""Add one index that both keeps tasks' idempotency keys unique and serves prefix searches.

Runs before or after the code is deployed.
"""

from django.db import migrations, models

NAME = "task_once_a_key"


class Migration(migrations.Migration):
    atomic = False  # the index is built concurrently, so that writes can continue

    dependencies = [
        ("coordination", "0008_indexes_without_nulls"),
    ]

    operations = [
        # Drop the invalid index that an interrupted run leaves behind.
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
