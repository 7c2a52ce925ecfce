"""Record on the enrollment when a student was last helped without a signal.

Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0016_lessons")]

    operations = [
        migrations.AddField(
            model_name="enrollment",
            name="helped_at",
            field=models.DateTimeField(
                null=True,
                blank=True,
                help_text="When a teacher last noted helping this pupil without an alert. Empty if none has.",
            ),
        ),
    ]
