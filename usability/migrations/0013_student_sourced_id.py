"""Enforce the uniqueness of a student's sourcedId with a partial index.

No foreign key can refer to a partial index, so PostgreSQL takes a weaker row lock to update the column, and
that lock does not block inserting help requests and alerts. Runs before or after the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0012_partition_without_cursor_id")]

    operations = [
        migrations.AddConstraint(
            model_name="student",
            constraint=models.UniqueConstraint(
                condition=models.Q(("sourced_id__isnull", False)),
                fields=("sourced_id",),
                name="student_of_roster_once",
            ),
        ),
        migrations.AlterField(
            model_name="student",
            name="sourced_id",
            field=models.CharField(
                blank=True,
                help_text="The pupil's sourcedId in OneRoster (users.csv). Empty if no roster has listed the pupil.",
                max_length=255,
                null=True,
            ),
        ),
    ]
