"""Index the help requests that have no card yet, by class.

Runs before the code is deployed.
"""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models


class Migration(migrations.Migration):
    atomic = False  # the index is built concurrently, so that pupils can keep asking for help

    dependencies = [("usability", "0037_profile_active_until")]

    operations = [
        # Drop the invalid index that an interrupted run leaves behind.
        migrations.RunSQL(
            "DROP INDEX CONCURRENTLY IF EXISTS help_request_without_card", migrations.RunSQL.noop
        ),
        AddIndexConcurrently(
            model_name="helprequest",
            index=models.Index(
                fields=["classroom", "id"],
                condition=models.Q(alert=None, done_at=None),
                name="help_request_without_card",
            ),
        ),
    ]
