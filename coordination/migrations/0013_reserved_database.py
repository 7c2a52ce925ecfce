"""Let a cluster reserve the database before its first command, so that two cannot both find it free.

Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("coordination", "0012_room_to_end_attempts")]

    operations = [
        migrations.AddField(
            model_name="projectionstate",
            name="reserved_by",
            field=models.CharField(blank=True, db_default="", default="", max_length=64),
        ),
    ]
