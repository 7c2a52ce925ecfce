"""The site's own models: API keys, second factors, idempotency records and the last trusted time."""

import uuid
from datetime import datetime
from enum import StrEnum
from typing import ClassVar, Self

import uuid_utils
from django.conf import settings
from django.contrib.postgres.fields import ArrayField
from django.core.validators import RegexValidator
from django.db import models
from django.db.models import Q
from django.utils import timezone
from django_otp.models import Device, ThrottlingMixin


class Scope(models.TextChoices, StrEnum):
    """What a key may do. `TextChoices` is a `StrEnum` already, but Django is untyped, so mypy must be told."""

    AGENT = "agent", "Use sessions, tasks and locks"
    METRICS_WRITE = "metrics:write", "Send metrics and ratings"
    METRICS_READ = "metrics:read", "Read metrics"
    TEACHER = "teacher", "Act as a teacher in the owner's classes"
    ADMIN = "admin", "Operate the whole system"


def new_id() -> uuid.UUID:
    """Return a UUIDv7, which sorts by creation time."""
    return uuid.UUID(bytes=uuid_utils.uuid7().bytes)


class ApiKeyQuerySet(models.QuerySet["ApiKey"]):
    """Queries on API keys."""

    def usable(self) -> Self:
        """Return the keys that are neither revoked nor expired."""
        return self.filter(Q(expires_at=None) | Q(expires_at__gt=timezone.now()), revoked_at=None)


class ApiKey(models.Model):
    """An API key. Its secret has 256 random bits, is shown once, and is stored only as a SHA-256 digest."""

    id = models.UUIDField(primary_key=True, default=new_id, editable=False)
    name = models.CharField(max_length=100, help_text="What or who uses the key.")
    owner = models.ForeignKey(
        settings.AUTH_USER_MODEL,
        on_delete=models.CASCADE,
        related_name="api_keys",
        help_text=(
            "The user whom the key acts for. A teacher key sees that user's classes, but an admin key is not "
            "limited by its owner's permissions."
        ),
    )
    prefix = models.CharField(max_length=16, unique=True, editable=False)
    digest = models.BinaryField(max_length=32, editable=False)
    scopes = ArrayField(models.CharField(max_length=20, choices=Scope.choices), size=8)
    app_name = models.CharField(
        max_length=50,
        blank=True,
        default="",
        validators=[
            RegexValidator(r"\A[A-Za-z0-9._:/-]*\Z", "Only letters, digits and . _ : / - are allowed.")
        ],
        help_text=(
            "The app that a metrics:write key writes for, or a metrics:read key reads. If empty, a "
            "metrics:write key writes for every app."
        ),
    )
    allowed_origins = ArrayField(
        models.CharField(max_length=200),
        size=50,
        blank=True,
        default=list,
        help_text=(
            "The origins of web pages that may use the key from a browser, such as https://app.example. An "
            "asterisk (*) allows every origin."
        ),
    )
    expires_at = models.DateTimeField(null=True, blank=True)
    last_used_at = models.DateTimeField(null=True, blank=True, editable=False)
    revoked_at = models.DateTimeField(null=True, blank=True, editable=False)
    created_at = models.DateTimeField(auto_now_add=True)
    updated_at = models.DateTimeField(auto_now=True)

    objects = ApiKeyQuerySet.as_manager()

    class Meta:
        verbose_name = "API key"
        permissions: ClassVar = [("operate", "Can operate: every pupil and the cluster, in portal and API")]
        ordering: ClassVar = ["-created_at", "id"]
        constraints: ClassVar = [
            models.CheckConstraint(
                condition=Q(scopes__contained_by=Scope.values) & ~Q(scopes=[]),
                name="api_key_scopes_known",
            ),
        ]
        indexes: ClassVar = [
            models.Index(fields=["owner", "-created_at"], name="api_key_owner"),
            models.Index(fields=["-created_at", "id"], name="api_key_newest"),
        ]

    def __str__(self) -> str:
        return f"{self.name} ({self.prefix})"

    def is_usable(self, now: datetime | None = None) -> bool:
        """Return whether the key is neither revoked nor expired at `now`."""
        now = now or timezone.now()
        return self.revoked_at is None and (self.expires_at is None or self.expires_at > now)


class SecondFactor(ThrottlingMixin, Device):
    """A user's authenticator app and recovery codes. django-otp's own models would store both in plain text."""

    user = models.OneToOneField(settings.AUTH_USER_MODEL, models.CASCADE, related_name="second_factor")
    name = confirmed = None  # a user has at most one, and it is saved only once confirmed
    sealed_secret = models.CharField(max_length=200)
    last_step = models.BigIntegerField(
        help_text=(
            "The TOTP time step of the last accepted code. Codes of this or an earlier step are rejected."
        )
    )
    recovery_salt = models.CharField(max_length=32)
    recovery_digests = ArrayField(
        models.CharField(max_length=64), help_text="The salted digests of the unused recovery codes."
    )
    created_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return f"of {self.user}"

    def get_throttle_factor(self) -> int:
        """Return the seconds to wait after the first wrong code. It doubles each time, allowing 25 guesses a year."""
        return 1


class IdempotencyRecord(models.Model):
    """The first response to an Idempotency-Key, per caller, method and path, kept for 24 hours.

    `answered_at` is null while the first request is running. Its process increments `pulse` if a retry waits for
    it. A `status` of 503 means that it failed, and that the next request with the same body does the work.
    """

    id = models.BigAutoField(primary_key=True)
    caller = models.CharField(max_length=200)
    method = models.CharField(max_length=8)
    path = models.CharField(max_length=600)
    key = models.CharField(max_length=255)
    body_digest = models.BinaryField(max_length=32)
    started_at = models.DateTimeField()
    pulse = models.PositiveIntegerField(default=0, db_default=0)
    answered_at = models.DateTimeField(null=True)
    status = models.PositiveSmallIntegerField(null=True)
    headers = models.JSONField(default=dict)
    body = models.BinaryField(default=bytes)

    class Meta:
        constraints: ClassVar = [
            models.UniqueConstraint(fields=["caller", "key", "method", "path"], name="idempotency_key_once"),
            models.CheckConstraint(
                condition=Q(answered_at__isnull=True, status__isnull=True)
                | Q(answered_at__isnull=False, status__isnull=False),
                name="idempotency_answer_whole",
            ),
        ]
        indexes: ClassVar = [models.Index(fields=["started_at"], name="idempotency_age")]

    def __str__(self) -> str:
        return f"{self.method} {self.path} {self.key}"


class BelievedTime(models.Model):
    """A single row with the last trusted wall-clock time and any jump away from it. See `gaia_site.clock`."""

    id = models.SmallIntegerField(primary_key=True, default=1)
    at = models.DateTimeField()
    leapt_to = models.DateTimeField(null=True)

    class Meta:
        default_permissions = ()
        constraints: ClassVar = [models.CheckConstraint(condition=Q(id=1), name="one_time_is_believed")]

    def __str__(self) -> str:
        return f"{self.at:%Y-%m-%d %H:%M}"
