"""Record how far the wall clock is ahead of the logical one, so that deadlines can be moved after an outage.

Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("coordination", "0015_heartbeats_touch_no_index")]

    operations = [
        migrations.AddField(
            model_name="projectionstate",
            name="clock_offset_ms",
            field=models.BigIntegerField(blank=True, null=True),
        ),
    ]
