"""Create the tables of the xAPI learning record store. Runs before or after the code is deployed."""

import uuid

import django.contrib.postgres.fields
import django.contrib.postgres.indexes
import django.utils.timezone
from django.db import migrations, models


class Migration(migrations.Migration):
    dependencies = [
        ("usability", "0008_profile_states_and_back_tests"),
    ]

    operations = [
        migrations.CreateModel(
            name="XapiActivity",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("app_name", models.CharField(blank=True, default="", max_length=50)),
                (
                    "key",
                    models.UUIDField(
                        help_text="A hash of the activity's IRI, which itself may be too long to index."
                    ),
                ),
                ("iri", models.TextField()),
                ("definition", models.JSONField()),
                ("updated_at", models.DateTimeField(default=django.utils.timezone.now)),
            ],
            options={
                "verbose_name": "xAPI activity",
                "verbose_name_plural": "xAPI activities",
                "db_table": "xapi_activity",
                "constraints": [
                    models.UniqueConstraint(fields=("app_name", "key"), name="activity_known_once")
                ],
            },
        ),
        migrations.CreateModel(
            name="XapiAttachment",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("app_name", models.CharField(blank=True, default="", max_length=50)),
                ("sha2", models.CharField(max_length=128)),
                ("content", models.BinaryField()),
                (
                    "used_at",
                    models.DateTimeField(
                        default=django.utils.timezone.now,
                        help_text="When this attachment was last sent with a new statement.",
                    ),
                ),
            ],
            options={
                "verbose_name": "xAPI attachment",
                "db_table": "xapi_attachment",
                "indexes": [models.Index(fields=["used_at"], name="attachment_by_age")],
                "constraints": [
                    models.UniqueConstraint(fields=("app_name", "sha2"), name="attachment_stored_once")
                ],
            },
        ),
        migrations.CreateModel(
            name="XapiDocument",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("app_name", models.CharField(blank=True, default="", max_length=50)),
                (
                    "kind",
                    models.CharField(
                        choices=[
                            ("state", "State"),
                            ("activity_profile", "Activity profile"),
                            ("agent_profile", "Agent profile"),
                        ],
                        max_length=20,
                    ),
                ),
                (
                    "owner_key",
                    models.UUIDField(
                        help_text="A hash of the activity, the agent or both that the document belongs to, depending on its kind."
                    ),
                ),
                ("registration", models.UUIDField(default=uuid.UUID("00000000-0000-0000-0000-000000000000"))),
                ("document_id", models.CharField(max_length=500)),
                ("activity", models.TextField(blank=True, default="")),
                (
                    "student_id",
                    models.CharField(
                        blank=True,
                        default="",
                        help_text="The pupil's pseudonym, which is the agent's account name. Empty if there is no agent, or it has no account name that is a valid pseudonym.",
                        max_length=50,
                    ),
                ),
                ("content_type", models.CharField(max_length=255)),
                ("content", models.BinaryField()),
                (
                    "etag",
                    models.CharField(
                        help_text="The SHA-1 digest of the content, in hexadecimal.", max_length=40
                    ),
                ),
                ("updated_at", models.DateTimeField()),
            ],
            options={
                "verbose_name": "xAPI document",
                "db_table": "xapi_document",
                "indexes": [
                    models.Index(fields=["updated_at"], name="document_by_age"),
                    models.Index(
                        condition=models.Q(("student_id", ""), _negated=True),
                        fields=["student_id"],
                        name="document_of_student",
                    ),
                ],
                "constraints": [
                    models.UniqueConstraint(
                        fields=("app_name", "kind", "owner_key", "registration", "document_id"),
                        name="document_stored_once",
                    ),
                    models.CheckConstraint(
                        condition=models.Q(("kind__in", ["state", "activity_profile", "agent_profile"])),
                        name="document_kind_known",
                    ),
                ],
            },
        ),
        migrations.CreateModel(
            name="XapiStatement",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("app_name", models.CharField(blank=True, default="", max_length=50)),
                ("statement_id", models.UUIDField()),
                ("stored", models.DateTimeField()),
                (
                    "student_id",
                    models.CharField(
                        blank=True,
                        default="",
                        help_text="The pupil's pseudonym, which is the actor's account name. Empty if the actor has no account name that is a valid pseudonym.",
                        max_length=50,
                    ),
                ),
                ("verb", models.TextField()),
                ("body", models.JSONField()),
                (
                    "digest",
                    models.BinaryField(
                        help_text="The SHA-256 digest of the statement's canonical form. A statement that is sent again with the same id must match it.",
                        max_length=32,
                    ),
                ),
                (
                    "timestamp_given",
                    models.DateTimeField(
                        help_text="The timestamp that the client sent. Empty if it sent none.", null=True
                    ),
                ),
                (
                    "keys",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.UUIDField(),
                        help_text="The search keys: hashes of the agents, verb, activities and registration of this statement and of the statements that it references.",
                        size=None,
                    ),
                ),
                (
                    "target_id",
                    models.UUIDField(
                        help_text="The id of the statement that this one references as its object. Empty if it references none.",
                        null=True,
                    ),
                ),
                ("is_voiding", models.BooleanField(default=False)),
                (
                    "attachments",
                    django.contrib.postgres.fields.ArrayField(
                        base_field=models.CharField(max_length=128),
                        default=list,
                        help_text="The SHA-2 digests of the attachments that were sent with the statement.",
                        size=None,
                    ),
                ),
                ("size_bytes", models.PositiveBigIntegerField()),
            ],
            options={
                "verbose_name": "xAPI statement",
                "db_table": "xapi_statement",
                "indexes": [
                    models.Index(fields=["app_name", "stored", "id"], name="statement_by_time"),
                    models.Index(fields=["stored"], name="statement_by_age"),
                    django.contrib.postgres.indexes.GinIndex(
                        fastupdate=False, fields=["keys"], name="statement_by_key"
                    ),
                    models.Index(
                        condition=models.Q(("target_id__isnull", False)),
                        fields=["app_name", "target_id"],
                        name="statement_by_target",
                    ),
                    models.Index(
                        condition=models.Q(("student_id", ""), _negated=True),
                        fields=["student_id", "stored"],
                        name="statement_of_student",
                    ),
                ],
                "constraints": [
                    models.UniqueConstraint(fields=("app_name", "statement_id"), name="statement_stored_once")
                ],
            },
        ),
    ]
