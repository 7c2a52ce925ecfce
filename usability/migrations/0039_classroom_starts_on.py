"""Record a class's terms and when the first starts, for the delta rosters that enrol a pupil without listing them.

Runs before the code is deployed. The next import that lists a class with its terms fills the columns.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0038_help_requests_without_card")]

    operations = [
        # Limit the wait for a long-running reader, because every worker queues up behind this migration.
        migrations.RunSQL("SET LOCAL lock_timeout = '10s'", migrations.RunSQL.noop),
        migrations.AddField(
            model_name="classroom",
            name="term_ids",
            field=models.TextField(
                db_default="",
                default="",
                editable=False,
                help_text="The sourcedIds of the class's terms, sorted and separated by commas.",
            ),
        ),
        migrations.AddField(
            model_name="classroom",
            name="starts_on",
            field=models.DateField(
                editable=False,
                help_text="The first day of the class's first term, if a roster has given it.",
                null=True,
            ),
        ),
    ]
