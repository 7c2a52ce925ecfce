"""Events of the `reference` detector are nobody's struggle in the analysts' view. Runs before or after the code."""

from importlib import import_module

from django.db import migrations

# Replaced and not dropped: what was granted on it, and views that analysts have built on it, stay.
BEFORE = import_module("usability.migrations.0003_struggle_sql").CREATE_VIEW.replace(
    "CREATE VIEW", "CREATE OR REPLACE VIEW"
)
AFTER = BEFORE.replace("frustration_events WHERE", "frustration_events WHERE event_type <> 'reference' AND")


class Migration(migrations.Migration):
    dependencies = [("usability", "0020_teacher_user_sourced_id")]

    operations = [migrations.RunSQL(AFTER, BEFORE)]
