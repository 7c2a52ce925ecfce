"""Protect the accounts that the access log names from deletion.

This changes no table. Runs before or after the code is deployed.
"""

from django.conf import settings
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [("usability", "0029_hours_indexed_by_student")]

    operations = [
        migrations.AlterField(
            model_name="studentaccess",
            name="user",
            field=models.ForeignKey(
                null=True, on_delete=models.PROTECT, related_name="+", to=settings.AUTH_USER_MODEL
            ),
        ),
    ]
