"""Add an index for each ordering that the lists of tasks, attempts and events offer.

Three foreign key indexes that are a prefix of another index are dropped. Runs before the code is deployed.
"""

import django.db.models.deletion
from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models

ADDED = (
    ("distributedtask", models.Index(fields=["priority", "id"], name="task_by_priority")),
    ("distributedtask", models.Index(fields=["updated_at", "id"], name="task_by_change")),
    ("taskattempt", models.Index(fields=["started_at", "id"], name="attempt_listing")),
    ("coordinationevent", models.Index(fields=["actor", "-raft_index"], name="event_by_actor")),
)


class Migration(migrations.Migration):
    atomic = False  # indexes are built concurrently, so that writes can continue

    dependencies = [
        ("coordination", "0005_no_lock_tokens"),
    ]

    operations = [
        *(
            operation
            for model_name, index in ADDED
            for operation in (
                # Drop the invalid index that an interrupted run leaves behind, e.g. after waiting too long
                # for a backup's transaction.
                migrations.RunSQL(f"DROP INDEX CONCURRENTLY IF EXISTS {index.name}", migrations.RunSQL.noop),
                AddIndexConcurrently(model_name=model_name, index=index),
            )
        ),
        migrations.AlterField(
            model_name="distributedtask",
            name="lesson",
            field=models.ForeignKey(
                blank=True,
                db_index=False,
                null=True,
                on_delete=django.db.models.deletion.SET_NULL,
                related_name="tasks",
                to="coordination.lesson",
            ),
        ),
        migrations.AlterField(
            model_name="taskattempt",
            name="session",
            field=models.ForeignKey(
                blank=True,
                db_index=False,
                null=True,
                on_delete=django.db.models.deletion.SET_NULL,
                related_name="attempts",
                to="coordination.claudesession",
            ),
        ),
        migrations.AlterField(
            model_name="taskattempt",
            name="task",
            field=models.ForeignKey(
                db_index=False,
                on_delete=django.db.models.deletion.CASCADE,
                related_name="attempts",
                to="coordination.distributedtask",
            ),
        ),
    ]
