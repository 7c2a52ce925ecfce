"""Record when each version of a profile stopped being active.

Runs before the code is deployed. Older code ignores the column and leaves it empty. It did not record the state that a
version was retired from, so those that are retired already count as having been active, as they did before.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0036_inherited_parameters")]

    operations = [
        # Limit the wait for a long-running reader, because every worker queues up behind this migration.
        migrations.RunSQL("SET LOCAL lock_timeout = '10s'", migrations.RunSQL.noop),
        migrations.AddField(
            model_name="detectorprofile",
            name="active_until",
            field=models.DateTimeField(null=True, editable=False),
        ),
        migrations.RunSQL(
            "UPDATE usability_detectorprofile SET active_until = state_at WHERE state = 'retired'",
            migrations.RunSQL.noop,
        ),
    ]
