"""Record when each profile version was active, so that a past moment is explained with the settings of its time.

Runs before the code is deployed. Versions that were retired earlier keep only the end of their last period.
"""

import django.contrib.postgres.fields
import django.contrib.postgres.fields.ranges
from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("usability", "0039_classroom_starts_on")]

    operations = [
        # Limit the wait for a long-running reader, because every worker queues up behind this migration.
        migrations.RunSQL("SET LOCAL lock_timeout = '10s'", migrations.RunSQL.noop),
        migrations.AddField(
            model_name="detectorprofile",
            name="active_periods",
            field=django.contrib.postgres.fields.ArrayField(
                base_field=django.contrib.postgres.fields.ranges.DateTimeRangeField(),
                db_default=[],
                default=list,
                editable=False,
            ),
        ),
    ]
