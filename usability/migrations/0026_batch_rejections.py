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
                blank=True,
                help_text="One status byte per metric, up to the last rejected one, used to repeat the response to a retry. Empty if no metric was rejected.",
                null=True,
            ),
        ),
    ]
