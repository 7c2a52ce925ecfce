"""Exclude the `reference` detector's events from the analysts' view, since they are not struggles.

Runs before or after the code is deployed.
"""

from importlib import import_module

from django.db import migrations

# The view is replaced rather than dropped, to keep its grants and any views that analysts have built on it.
BEFORE = import_module("usability.migrations.0003_struggle_sql").CREATE_VIEW.replace(
    "CREATE VIEW", "CREATE OR REPLACE VIEW"
)
AFTER = BEFORE.replace("frustration_events WHERE", "frustration_events WHERE event_type <> 'reference' AND")


class Migration(migrations.Migration):
    dependencies = [("usability", "0020_teacher_user_sourced_id")]

    operations = [migrations.RunSQL(AFTER, BEFORE)]
