"""Keep a statement voided after the voiding statement is deleted. Runs before the code is deployed."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0023_batch_first_help_id")]

    operations = [
        migrations.AddField(
            model_name="xapistatement",
            name="stays_voided",
            field=models.BooleanField(
                db_default=False,
                default=False,
                help_text="Whether this statement was voided by one that has since been deleted. If so, it remains voided.",
            ),
        ),
    ]
