"""The locks that are held."""

from datetime import datetime, timedelta

from django.db import models
from django.db.models import F, Q
from django.db.models.functions import Now
from django.utils import timezone


class DistributedLockQuerySet(models.QuerySet["DistributedLock"]):
    """Queries on locks."""

    def listed(self) -> DistributedLockQuerySet:
        """Return the locks ordered by key, including expired ones."""
        return self.order_by("lock_key")

    def expired(self, now: datetime | None = None) -> DistributedLockQuerySet:
        """Return the locks that have expired, but which no tick has released yet."""
        return self.filter(expires_at__lte=now or timezone.now())

    def is_locked(self, lock_key: str, now: datetime | None = None) -> bool:
        """Return whether somebody holds the lock."""
        return self.filter(lock_key=lock_key, expires_at__gt=now or timezone.now()).exists()

    def owner_of(self, lock_key: str, now: datetime | None = None) -> str | None:
        """Return the `owner_id` of the lock's holder, or None if it is free."""
        live = self.filter(lock_key=lock_key, expires_at__gt=now or timezone.now())
        return live.values_list("owner_id", flat=True).first()

    def release_expired(self, now: datetime | None = None, grace_s: float = 60.0) -> int:
        """Delete the rows of locks that expired more than `grace_s` ago. Return how many.

        This is a repair. The state machine releases expired locks on its ticks, so a row that remains this
        long has drifted.
        """
        count, _ = self.expired((now or timezone.now()) - timedelta(seconds=grace_s)).delete()
        return count


class DistributedLock(models.Model):
    """A held lock. Releasing it deletes the row.

    The next holder still gets a greater fencing token, because tokens are revisions.
    """

    lock_key = models.CharField(max_length=255, primary_key=True)
    owner_id = models.CharField(max_length=255)
    acquired_at = models.DateTimeField()
    expires_at = models.DateTimeField()
    renewed_count = models.PositiveIntegerField(default=0, db_default=0)
    fencing_token = models.BigIntegerField()
    metadata = models.JSONField(default=dict, blank=True)
    created_at = models.DateTimeField(default=timezone.now, editable=False, db_default=Now())
    updated_at = models.DateTimeField(auto_now=True, db_default=Now())

    objects = DistributedLockQuerySet.as_manager()

    class Meta:
        verbose_name = "lock"
        constraints = (
            models.CheckConstraint(
                condition=~Q(lock_key="") & ~Q(owner_id=""), name="lock_has_key_and_owner"
            ),
            models.CheckConstraint(
                condition=Q(expires_at__gte=F("acquired_at")), name="lock_ends_after_it_begins"
            ),
        )
        indexes = (
            models.Index(fields=("expires_at",), name="lock_due"),
            models.Index(fields=("owner_id",), name="lock_by_owner"),
        )

    def __str__(self) -> str:
        return self.lock_key

    def is_expired(self, now: datetime | None = None) -> bool:
        """Return whether the lock has expired, which it has at exactly `expires_at`."""
        return self.expires_at <= (now or timezone.now())
