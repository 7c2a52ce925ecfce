"""The tables of the learning record store. Each app has its own store: `app_name` is part of every key.

Statements and documents may contain text that students typed, such as `result.response`. They are therefore
kept only for `XAPI_KEPT`, and only the app's own keys can read them (a student's token can also read that
student's documents). Such text is never copied into a metric.
"""

import uuid
from enum import StrEnum

from django.contrib.postgres.fields import ArrayField
from django.contrib.postgres.indexes import GinIndex
from django.db import models
from django.db.models import Q
from django.utils import timezone

# Used instead of NULL, so that the unique constraint also covers documents without a registration.
NO_REGISTRATION = uuid.UUID(int=0)


class DocumentKind(models.TextChoices, StrEnum):
    """The three document resources of xAPI."""

    STATE = "state"
    ACTIVITY_PROFILE = "activity_profile", "Activity profile"
    AGENT_PROFILE = "agent_profile", "Agent profile"


class XapiStatement(models.Model):
    """A statement in the form in which it is returned. Statements are ordered by (stored, id)."""

    id = models.BigAutoField(primary_key=True)
    app_name = models.CharField(max_length=50, blank=True, default="")
    statement_id = models.UUIDField()
    stored = models.DateTimeField()
    student_id = models.CharField(
        max_length=50,
        blank=True,
        default="",
        help_text=(
            "The pupil's pseudonym, which is the actor's account name. Empty if the actor has no account "
            "name that is a valid pseudonym."
        ),
    )
    verb = models.TextField()
    body = models.JSONField()
    digest = models.BinaryField(
        max_length=32,
        help_text=(
            "The SHA-256 digest of the statement's canonical form. A statement that is sent again with the "
            "same id must match it."
        ),
    )
    timestamp_given = models.DateTimeField(
        null=True, help_text="The timestamp that the client sent. Empty if it sent none."
    )
    keys = ArrayField(
        models.UUIDField(),
        help_text=(
            "The search keys: hashes of the agents, verb, activities and registration of this statement and "
            "of the statements that it references."
        ),
    )
    target_id = models.UUIDField(
        null=True,
        help_text=(
            "The id of the statement that this one references as its object. Empty if it references none."
        ),
    )
    is_voiding = models.BooleanField(default=False)
    stays_voided = models.BooleanField(
        default=False,
        db_default=False,
        help_text=(
            "Whether this statement was voided by one that has since been deleted. If so, it remains voided."
        ),
    )
    attachments = ArrayField(
        models.CharField(max_length=128),
        default=list,
        help_text="The SHA-2 digests of the attachments that were sent with the statement.",
    )
    size_bytes = models.PositiveBigIntegerField()

    class Meta:
        verbose_name = "xAPI statement"
        db_table = "xapi_statement"
        constraints = [
            models.UniqueConstraint(fields=["app_name", "statement_id"], name="statement_stored_once"),
        ]
        indexes = [
            models.Index(fields=["app_name", "stored", "id"], name="statement_by_time"),
            models.Index(fields=["stored"], name="statement_by_age"),
            GinIndex(fields=["keys"], name="statement_by_key", fastupdate=False),
            GinIndex(
                fields=["attachments"],
                condition=~Q(attachments=[]),
                name="statement_by_attachment",
                fastupdate=False,
            ),
            models.Index(
                fields=["app_name", "target_id"],
                condition=Q(target_id__isnull=False),
                name="statement_by_target",
            ),
            models.Index(
                fields=["student_id", "stored"], condition=~Q(student_id=""), name="statement_of_student"
            ),
        ]

    def __str__(self) -> str:
        return str(self.statement_id)


class XapiAttachment(models.Model):
    """The content of an attachment, stored once per app however many statements include it."""

    id = models.BigAutoField(primary_key=True)
    app_name = models.CharField(max_length=50, blank=True, default="")
    sha2 = models.CharField(max_length=128)
    content = models.BinaryField()
    used_at = models.DateTimeField(
        default=timezone.now, help_text="When this attachment was last sent with a new statement."
    )

    class Meta:
        verbose_name = "xAPI attachment"
        db_table = "xapi_attachment"
        constraints = [models.UniqueConstraint(fields=["app_name", "sha2"], name="attachment_stored_once")]
        indexes = [models.Index(fields=["used_at"], name="attachment_by_age")]

    def __str__(self) -> str:
        return self.sha2


class XapiActivity(models.Model):
    """An activity's merged definition, in which newer values win. It is kept while a statement names it."""

    id = models.BigAutoField(primary_key=True)
    app_name = models.CharField(max_length=50, blank=True, default="")
    key = models.UUIDField(help_text="A hash of the activity's IRI, which itself may be too long to index.")
    iri = models.TextField()
    definition = models.JSONField()
    updated_at = models.DateTimeField(default=timezone.now)

    class Meta:
        verbose_name = "xAPI activity"
        verbose_name_plural = "xAPI activities"
        db_table = "xapi_activity"
        constraints = [models.UniqueConstraint(fields=["app_name", "key"], name="activity_known_once")]

    def __str__(self) -> str:
        return self.iri


class XapiDocument(models.Model):
    """A document stored by an app: a student's state in an activity, or an activity or agent profile."""

    Kind = DocumentKind

    id = models.BigAutoField(primary_key=True)
    app_name = models.CharField(max_length=50, blank=True, default="")
    kind = models.CharField(max_length=20, choices=DocumentKind.choices)
    owner_key = models.UUIDField(
        help_text=(
            "A hash of the activity, the agent or both that the document belongs to, depending on its kind."
        )
    )
    registration = models.UUIDField(default=NO_REGISTRATION)
    document_id = models.CharField(max_length=500)
    activity = models.TextField(blank=True, default="")
    student_id = models.CharField(
        max_length=50,
        blank=True,
        default="",
        help_text=(
            "The pupil's pseudonym, which is the agent's account name. Empty if there is no agent, or it "
            "has no account name that is a valid pseudonym."
        ),
    )
    content_type = models.CharField(max_length=255)
    content = models.BinaryField()
    etag = models.CharField(max_length=40, help_text="The SHA-1 digest of the content, in hexadecimal.")
    updated_at = models.DateTimeField()

    class Meta:
        verbose_name = "xAPI document"
        db_table = "xapi_document"
        constraints = [
            models.UniqueConstraint(
                fields=["app_name", "kind", "owner_key", "registration", "document_id"],
                name="document_stored_once",
            ),
            models.CheckConstraint(condition=Q(kind__in=DocumentKind.values), name="document_kind_known"),
        ]
        indexes = [
            models.Index(fields=["updated_at"], name="document_by_age"),
            models.Index(fields=["student_id"], condition=~Q(student_id=""), name="document_of_student"),
        ]

    def __str__(self) -> str:
        return self.document_id
