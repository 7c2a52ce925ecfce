"""Add the alert's class and student to each intervention. The next migration fills them in.

Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0033_alerts_of_whole_class")]

    operations = [
        # Limit the wait for a long-running reader, because every live page queues up behind this migration.
        migrations.RunSQL("SET LOCAL lock_timeout = '10s'", migrations.RunSQL.noop),
        migrations.AddField(
            model_name="intervention", name="classroom_id", field=models.UUIDField(null=True, editable=False)
        ),
        migrations.AddField(
            model_name="intervention",
            name="student_id",
            field=models.CharField(max_length=50, null=True, editable=False),
        ),
    ]
