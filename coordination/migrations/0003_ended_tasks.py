"""Index ended tasks by completion time, for deleting old ones, and drop the unused event time index.

Runs before the code is deployed.
"""

from django.contrib.postgres.operations import AddIndexConcurrently, RemoveIndexConcurrently
from django.db import migrations, models


class Migration(migrations.Migration):
    atomic = False  # indexes change concurrently, so that writes can continue

    dependencies = [
        ("coordination", "0002_names_in_words"),
    ]

    operations = [
        # Drop the invalid index that an interrupted run leaves behind, e.g. after waiting too long for a
        # backup's transaction.
        migrations.RunSQL("DROP INDEX CONCURRENTLY IF EXISTS task_ended", migrations.RunSQL.noop),
        AddIndexConcurrently(
            model_name="distributedtask",
            index=models.Index(
                condition=models.Q(("status__in", ("completed", "failed", "cancelled"))),
                fields=["completed_at"],
                name="task_ended",
            ),
        ),
        RemoveIndexConcurrently(model_name="coordinationevent", name="event_by_time"),
    ]
