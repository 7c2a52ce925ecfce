"""Index the alerts about a whole class, which the search for unhelped episodes reads for each episode.

Runs before or after the code is deployed.
"""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models


class Migration(migrations.Migration):
    atomic = False  # the index is built concurrently, so that workers can keep writing

    dependencies = [("usability", "0032_shadow_counts_by_age")]

    operations = [
        # Drop the invalid index that an interrupted run leaves behind.
        migrations.RunSQL("DROP INDEX CONCURRENTLY IF EXISTS alert_of_whole_class", migrations.RunSQL.noop),
        AddIndexConcurrently(
            model_name="teacherdashboardalert",
            index=models.Index(
                fields=["classroom"], condition=models.Q(student__isnull=True), name="alert_of_whole_class"
            ),
        ),
    ]
