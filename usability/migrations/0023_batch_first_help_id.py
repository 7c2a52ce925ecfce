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
                blank=True, help_text="of its first request for help, if it has any", null=True
            ),
        ),
    ]
