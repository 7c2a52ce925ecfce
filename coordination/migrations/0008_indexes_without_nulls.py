"""Make the indexes on a task's lesson, holder and target partial, leaving out NULLs.

Runs before or after the code is deployed.
"""

import django.db.models.deletion
from django.contrib.postgres.operations import AddIndexConcurrently, RemoveIndexConcurrently
from django.db import migrations, models

TABLE = "coordination_distributedtask"


def partial_index(name, *fields):
    condition = models.Q((f"{fields[0]}__isnull", False))
    return (
        # Drop the invalid index that an interrupted run leaves behind.
        migrations.RunSQL(f"DROP INDEX CONCURRENTLY IF EXISTS {name}", migrations.RunSQL.noop),
        AddIndexConcurrently("distributedtask", models.Index(fields=fields, name=name, condition=condition)),
    )


def without_own_index(name, related_name, digest):
    """Return an operation that drops the automatic index of a foreign key and keeps the constraint.

    `AlterField` would drop the constraint too, and then validate all rows under a lock when re-adding it.
    """
    index = f"{TABLE}_{name}_id_{digest}"
    field = models.ForeignKey(
        blank=True,
        db_index=False,
        null=True,
        on_delete=django.db.models.deletion.SET_NULL,
        related_name=related_name,
        to="coordination.claudesession",
    )
    return migrations.RunSQL(
        f"DROP INDEX CONCURRENTLY IF EXISTS {index}",
        f"CREATE INDEX CONCURRENTLY IF NOT EXISTS {index} ON {TABLE} ({name}_id)",
        state_operations=[migrations.AlterField("distributedtask", name, field)],
    )


class Migration(migrations.Migration):
    atomic = False  # indexes change concurrently, so that writes can continue

    dependencies = [
        ("coordination", "0007_results_by_owner"),
    ]

    operations = [
        *partial_index("task_of_lesson", "lesson", "status"),
        *partial_index("task_of_holder", "claimed_by"),
        *partial_index("task_of_target", "target_session"),
        RemoveIndexConcurrently("distributedtask", "task_by_lesson"),
        without_own_index("claimed_by", "claimed_tasks", "374a1917"),
        without_own_index("target_session", "targeted_tasks", "d7911222"),
    ]
