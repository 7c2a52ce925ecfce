"""Allow a slash in an API key's app name, as in a metric's. No schema change."""

import django.core.validators
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("gaia_site", "0005_believed_time"),
    ]

    operations = [
        migrations.AlterField(
            model_name="apikey",
            name="app_name",
            field=models.CharField(
                blank=True,
                default="",
                help_text="The app that a metrics:write key writes for, or a metrics:read key reads. If empty, a metrics:write key writes for every app.",
                max_length=50,
                validators=[
                    django.core.validators.RegexValidator(
                        "\\A[A-Za-z0-9._:/-]*\\Z", "Only letters, digits and . _ : / - are allowed."
                    )
                ],
            ),
        ),
    ]
