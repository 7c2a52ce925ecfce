"""Add the permission `operate` without granting it to anyone. No schema change."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("gaia_site", "0003_second_factor")]

    operations = [
        migrations.AlterModelOptions(
            name="apikey",
            options={
                "ordering": ["-created_at", "id"],
                "permissions": [("operate", "Can operate: every pupil and the cluster, in portal and API")],
                "verbose_name": "API key",
            },
        ),
    ]
