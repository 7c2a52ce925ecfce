"""Leave room on each page of attempts for a second version of every row.

An attempt is updated once, when it ends, and no indexed column changes. If the new version fits on the same page, the
update touches none of the four indexes (PostgreSQL manual, "Heap-Only Tuples"). Existing pages stay as they are.

Runs before or after the code is deployed.
"""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("coordination", "0011_payloads_without_statistics")]

    operations = [
        migrations.RunSQL(
            # A little under half, because the second version also has its end time.
            "ALTER TABLE coordination_taskattempt SET (fillfactor = 45)",
            "ALTER TABLE coordination_taskattempt RESET (fillfactor)",
        ),
    ]
