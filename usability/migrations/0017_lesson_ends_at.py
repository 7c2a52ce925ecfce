"""A class knows when its last lesson ends, or has ended. Runs before the code."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0016_lesson_begun_at")]

    operations = [
        migrations.AddField(
            model_name="classroom",
            name="lesson_ends_at",
            field=models.DateTimeField(null=True, blank=True),
        ),
        migrations.AddIndex(
            model_name="classroom",
            index=models.Index(fields=["lesson_ends_at"], name="classroom_by_lesson_end"),
        ),
    ]
