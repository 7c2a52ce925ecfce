"""Drop the two indexes that Django created for tasks' idempotency keys.

This is separate from 0009 because an interrupted 0009 drops and rebuilds its index, and these two must keep
the keys unique meanwhile. Runs before or after the code is deployed.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("coordination", "0009_one_index_of_keys"),
    ]

    operations = [
        # Limit the wait for a long-running reader, because all other statements on tasks queue up behind this
        # one.
        migrations.RunSQL("SET LOCAL lock_timeout = '10s'", migrations.RunSQL.noop),
        migrations.AlterField("distributedtask", "idempotency_key", models.CharField(max_length=255)),
    ]
