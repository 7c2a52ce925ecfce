"""Admin pages for the access log and the tables that make detection exactly-once."""

from django.contrib import admin

from gaia_site.admin_site.window import StepFilter, Window
from usability.admin.large_tables import LargeTableAdmin
from usability.models import IngestBatch, StreamPartition, StudentAccess


@admin.register(StreamPartition)
class StreamPartitionAdmin(Window):
    list_display = ["partition", "owner", "epoch", "until", "cursor_received_at"]
    ordering = ["partition"]


@admin.register(IngestBatch)
class IngestBatchAdmin(LargeTableAdmin):
    list_display = ["received_at", "scope", "batch_id"]
    list_filter = ["received_at"]
    search_fields = ["batch_id", "scope__icontains"]
    ordering = ["-received_at"]


@admin.register(StudentAccess)
class StudentAccessAdmin(LargeTableAdmin):
    list_display = ["at", "user", "key_name", "student_id", "action"]
    list_filter = [("action", StepFilter), "at"]
    list_select_related = ["user"]
    search_fields = ["student_id", "user__username__icontains"]
    search_help_text = "A pupil's exact pseudonym, or the name of the user who accessed the data."
    ordering = ["-at"]
