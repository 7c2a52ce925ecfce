"""The two indexes that Django made for the keys of tasks go. Runs before or after the code.

Apart from the migration before: where that is cut short it begins anew, and meanwhile these keep the keys unique.
"""

from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("coordination", "0009_one_index_of_keys"),
    ]

    operations = [
        # While it waits for a long reader, every other statement about tasks waits behind it.
        migrations.RunSQL("SET LOCAL lock_timeout = '10s'", migrations.RunSQL.noop),
        migrations.AlterField("distributedtask", "idempotency_key", models.CharField(max_length=255)),
    ]
