"""Index shadow counts by age, for retention and for finding the latest ones.

Runs before or after the code is deployed.
"""

from django.contrib.postgres.operations import AddIndexConcurrently
from django.db import migrations, models


class Migration(migrations.Migration):
    atomic = False  # the index is built concurrently, so that workers can keep writing

    dependencies = [("usability", "0031_jobs_give_way")]

    operations = [
        # Drop the invalid index that an interrupted run leaves behind.
        migrations.RunSQL("DROP INDEX CONCURRENTLY IF EXISTS shadow_count_by_age", migrations.RunSQL.noop),
        AddIndexConcurrently(
            model_name="shadowcount",
            index=models.Index(fields=["window_end"], name="shadow_count_by_age"),
        ),
    ]
