"""Take the columns that a heartbeat changes out of the sessions' indexes.

The table is rewritten under an exclusive lock, so the projection and lists of sessions wait meanwhile.

Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("coordination", "0014_recorded_voters")]

    operations = [
        # Limit the wait for a long-running reader, because the projection queues up behind this migration.
        migrations.RunSQL("SET LOCAL lock_timeout = '10s'", migrations.RunSQL.noop),
        migrations.RemoveIndex("claudesession", "session_living"),
        migrations.RemoveIndex("claudesession", "session_left"),
        migrations.AddField(
            "claudesession",
            "left_at",
            models.GeneratedField(
                expression=models.Case(models.When(status="offline", then="last_heartbeat")),
                output_field=models.DateTimeField(null=True),
                db_persist=True,
            ),
        ),
        migrations.AddIndex(
            "claudesession",
            models.Index(
                fields=["created_at"],
                name="session_living",
                condition=~models.Q(status__in=("failed", "offline")),
            ),
        ),
        migrations.AddIndex(
            "claudesession",
            models.Index(fields=["left_at"], name="session_left", condition=models.Q(left_at__isnull=False)),
        ),
    ]
