"""Drop the rollup table's index on the hour, which the search for expired hours no longer uses.

A continuous aggregate never had it. Runs before or after the code is deployed.
"""

from django.db import migrations


class Migration(migrations.Migration):
    atomic = False  # the index is dropped concurrently, so that nobody queues behind a backup

    dependencies = [("usability", "0040_profile_active_periods")]

    operations = [
        migrations.RunSQL("DROP INDEX CONCURRENTLY IF EXISTS metric_hour_by_time", migrations.RunSQL.noop)
    ]
