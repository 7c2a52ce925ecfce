"""Remove the model that held each lock's last token. Tokens are revisions, which always increase.

The table is emptied but not dropped, because nodes that run the older code write to it until they are
replaced. Runs before or after the code is deployed.
"""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [
        ("coordination", "0004_sessions_that_left"),
    ]

    operations = [
        migrations.RunSQL(
            "TRUNCATE coordination_locktoken",
            migrations.RunSQL.noop,
            state_operations=[migrations.DeleteModel("LockToken")],
        ),
    ]
