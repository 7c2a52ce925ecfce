"""An erasure finds the other statements that have brought an attachment. Runs before or after the code."""

from django.contrib.postgres.indexes import GinIndex
from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models


class Migration(migrations.Migration):
    atomic = False  # apps write meanwhile

    dependencies = [("usability", "0021_view_without_reference")]

    operations = [
        # What a run that was cut short left.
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
