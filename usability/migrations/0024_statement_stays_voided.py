"""A statement stays voided when the one that voided it is deleted. Runs before the code."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0023_batch_first_help_id")]

    operations = [
        migrations.AddField(
            model_name="xapistatement",
            name="stays_voided",
            field=models.BooleanField(
                db_default=False, default=False, help_text="what voided it has been deleted"
            ),
        ),
    ]
