"""The history of events, and how far the projection has got."""

from django.contrib.postgres.fields import ArrayField
from django.db import models
from django.db.models import Q
from django.db.models.functions import Now


class CoordinationEventQuerySet(models.QuerySet["CoordinationEvent"]):
    """Queries on the event history."""

    def after(self, revision: int, limit: int) -> CoordinationEventQuerySet:
        """Return up to `limit` events after `revision`, in the order they happened."""
        return self.filter(raft_index__gt=revision).order_by("raft_index", "sequence")[:limit]


class CoordinationEvent(models.Model):
    """One event produced by the state machine. Together these rows are the ordered audit history."""

    pk = models.CompositePrimaryKey("raft_index", "sequence")
    raft_index = models.BigIntegerField()
    sequence = models.IntegerField()
    kind = models.CharField(max_length=64)
    subject = models.CharField(max_length=300)
    actor = models.CharField(max_length=255, blank=True, default="", db_default="")
    data = models.JSONField(default=dict)
    occurred_at = models.DateTimeField()

    objects = CoordinationEventQuerySet.as_manager()

    class Meta:
        indexes = (
            models.Index(fields=("subject", "-raft_index"), name="event_by_subject"),
            models.Index(fields=("kind", "-raft_index"), name="event_by_kind"),
            models.Index(fields=("actor", "-raft_index"), name="event_by_actor"),
        )

    def __str__(self) -> str:
        return f"{self.raft_index}.{self.sequence} {self.kind}"


class ProjectionState(models.Model):
    """The watermark: the last revision written to these tables, and the node and cluster that wrote it.

    `reserved_by` is a cluster that is taking the database over, until its first write. `voters` are the ids of
    the cluster's voting members (see `node.founding`). `clock_offset_ms` is what the rows' deadlines add to the
    logical clock to give Unix milliseconds; it is null until the first write.
    """

    id = models.SmallIntegerField(primary_key=True, default=1)
    cluster_id = models.CharField(max_length=64, blank=True, default="", db_default="")
    revision = models.BigIntegerField(default=0, db_default=0)
    term = models.BigIntegerField(default=0, db_default=0)
    node_id = models.CharField(max_length=255, blank=True, default="", db_default="")
    clock_ms = models.BigIntegerField(default=0, db_default=0)
    clock_offset_ms = models.BigIntegerField(null=True, blank=True)
    reserved_by = models.CharField(max_length=64, blank=True, default="", db_default="")
    voters = ArrayField(models.TextField(), blank=True, default=list, db_default=[])
    reconciled_count = models.PositiveIntegerField(default=0, db_default=0)
    updated_at = models.DateTimeField(auto_now=True, db_default=Now())

    class Meta:
        verbose_name = "cluster"
        verbose_name_plural = "cluster"
        constraints = (models.CheckConstraint(condition=Q(id=1), name="projection_state_is_one_row"),)

    def __str__(self) -> str:
        return f"revision {self.revision}"

    @classmethod
    def hold(cls) -> None:
        """Lock the watermark row, which pauses the projection until the caller's transaction ends.

        This first waits for the projection's current step to finish.
        """
        cls.objects.select_for_update().filter(pk=1).first()
