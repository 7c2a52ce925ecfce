"""Keep stored responses out of the planner's statistics.

Runs before or after the code is deployed.
"""

from django.db import migrations

from gaia_site.database.statistics import without_statistics


class Migration(migrations.Migration):
    dependencies = [("gaia_site", "0006_slash_in_app_of_key")]

    operations = [
        without_statistics("gaia_site_idempotencyrecord", body="bytea", headers="jsonb", body_digest="bytea"),
    ]
