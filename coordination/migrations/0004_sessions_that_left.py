"""Index offline sessions by last heartbeat, for deleting old ones. Runs before the code is deployed."""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models


class Migration(migrations.Migration):
    atomic = False  # the index is built concurrently, so that writes can continue

    dependencies = [
        ("coordination", "0003_ended_tasks"),
    ]

    operations = [
        # Drop the invalid index that an interrupted run leaves behind, e.g. after waiting too long for a
        # backup's transaction.
        migrations.RunSQL("DROP INDEX CONCURRENTLY IF EXISTS session_left", migrations.RunSQL.noop),
        AddIndexConcurrently(
            model_name="claudesession",
            index=models.Index(
                condition=models.Q(("status", "offline")), fields=["last_heartbeat"], name="session_left"
            ),
        ),
    ]
