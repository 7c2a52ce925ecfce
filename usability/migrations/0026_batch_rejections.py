"""Record which metrics of a batch were rejected, so that a resent batch gets its first answer.

Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0025_view_without_lost_episodes")]

    operations = [
        migrations.AddField(
            model_name="ingestbatch",
            name="rejections",
            field=models.BinaryField(
                blank=True, help_text="a code for each metric, if any of them was rejected", null=True
            ),
        ),
    ]
