"""A repeated batch finds its own requests for help. Runs before the code."""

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
