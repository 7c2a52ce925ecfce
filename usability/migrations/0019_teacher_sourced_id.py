"""Record the OneRoster enrollment through which a teacher has a class.

The next roster import that names the enrollment fills it in. Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0018_class_of_hours")]

    operations = [
        migrations.AddField(
            model_name="classroomteacher",
            name="sourced_id",
            field=models.CharField(
                blank=True,
                help_text="The sourcedId of the teacher's enrollment in OneRoster (enrollments.csv). Empty if no roster has listed it.",
                max_length=255,
                null=True,
            ),
        ),
    ]
