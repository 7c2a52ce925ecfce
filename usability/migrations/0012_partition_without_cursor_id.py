"""Drop `cursor_id`, since a partition's position in the stream is just a timestamp.

Runs after the code is deployed, because the older code still reads the column.
"""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("usability", "0011_metric_hours")]

    operations = [migrations.RemoveField(model_name="streampartition", name="cursor_id")]
