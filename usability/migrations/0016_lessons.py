"""Record when a class's latest lesson began and when it ends. Runs before the code is deployed."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0015_worker_backend_pid")]

    operations = [
        migrations.AddField(
            model_name="classroom",
            name="lesson_begun_at",
            field=models.DateTimeField(
                null=True,
                blank=True,
                help_text="When the latest lesson began, or empty if none has. During a lesson, the pupils' activity counts in this class rather than in their other classes.",
            ),
        ),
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
