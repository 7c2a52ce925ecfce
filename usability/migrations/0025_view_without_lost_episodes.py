"""Stop counting lost episodes (ended, but never resolved) as unresolved in the analysts' view.

Runs before or after the code is deployed.
"""

from importlib import import_module

from django.db import migrations

BEFORE = import_module("usability.migrations.0021_view_without_reference").AFTER
AFTER = BEFORE.replace("(WHERE resolved_at IS NULL)", "(WHERE resolved_at IS NULL AND ended_at IS NULL)")


class Migration(migrations.Migration):
    dependencies = [("usability", "0024_statement_stays_voided")]

    operations = [migrations.RunSQL(AFTER, BEFORE)]
