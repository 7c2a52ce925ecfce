"""Record a batch's first help request, so that a resent batch can find the requests it created.

Runs before the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0022_statement_by_attachment")]

    operations = [
        migrations.AddField(
            model_name="ingestbatch",
            name="first_help_id",
            field=models.UUIDField(
                blank=True,
                help_text="The id of the batch's first help request, used to repeat the response to a retry. Empty if the batch has none.",
                null=True,
            ),
        ),
    ]
