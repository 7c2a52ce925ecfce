"""The last time that was believed. A new table: it runs before the new code."""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("gaia_site", "0004_permission_to_operate"),
    ]

    operations = [
        migrations.CreateModel(
            name="BelievedTime",
            fields=[
                ("id", models.SmallIntegerField(default=1, primary_key=True, serialize=False)),
                ("at", models.DateTimeField()),
                ("leapt_to", models.DateTimeField(null=True)),
            ],
            options={
                "default_permissions": (),
                "constraints": [
                    models.CheckConstraint(condition=models.Q(("id", 1)), name="one_time_is_believed")
                ],
            },
        ),
    ]
