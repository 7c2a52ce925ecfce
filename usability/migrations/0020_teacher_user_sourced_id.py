"""Record which OneRoster user a class's teacher is.

The next roster import that names both fills it in. Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0019_teacher_sourced_id")]

    operations = [
        migrations.AddField(
            model_name="classroomteacher",
            name="user_sourced_id",
            field=models.CharField(
                blank=True,
                help_text="The teacher's sourcedId in OneRoster (users.csv). Empty if no roster has listed this assignment.",
                max_length=255,
                null=True,
            ),
        ),
    ]
