"""Index statements by attachment, so that an erasure can find other statements that share one.

Runs before or after the code is deployed.
"""

from django.contrib.postgres.indexes import GinIndex
from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models


class Migration(migrations.Migration):
    atomic = False  # the index is built concurrently, so that apps can keep writing

    dependencies = [("usability", "0021_view_without_reference")]

    operations = [
        # Drop the invalid index that an interrupted run leaves behind.
        migrations.RunSQL(
            "DROP INDEX CONCURRENTLY IF EXISTS statement_by_attachment", migrations.RunSQL.noop
        ),
        AddIndexConcurrently(
            model_name="xapistatement",
            index=GinIndex(
                fields=["attachments"],
                condition=~models.Q(attachments=[]),
                name="statement_by_attachment",
                fastupdate=False,
            ),
        ),
    ]
