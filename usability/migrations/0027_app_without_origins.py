"""Remove the unused `allowed_origins` from the `App` model. Each API key lists its own origins.

Runs before the code is deployed. The older code still selects the column, so it stays until a later release drops it.
It gets a default, because the new code no longer writes it.
"""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("usability", "0026_batch_rejections")]

    operations = [
        migrations.RunSQL(
            "ALTER TABLE usability_app ALTER COLUMN allowed_origins SET DEFAULT '[]'",
            "ALTER TABLE usability_app ALTER COLUMN allowed_origins DROP DEFAULT",
            state_operations=[migrations.RemoveField(model_name="app", name="allowed_origins")],
        ),
    ]
