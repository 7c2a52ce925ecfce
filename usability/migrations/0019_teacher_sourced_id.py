"""By which enrollment of the roster a teacher has a class. Known from the next import that names it. Runs before the code."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0018_class_of_hours")]

    operations = [
        migrations.AddField(
            model_name="classroomteacher",
            name="sourced_id",
            field=models.CharField(blank=True, help_text="OneRoster enrollment", max_length=255, null=True),
        ),
    ]
