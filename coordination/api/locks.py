"""Locks: acquire, renew, release, look."""

from __future__ import annotations

import re
from typing import Any

import django_filters
from drf_spectacular.utils import OpenApiParameter
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint, Step
from coordination.api.fields import INTEGER_MOST, ObjectField, StrictFloatField
from coordination.models import DistributedLock
from coordination.services.sessions import METADATA_BYTES_MAX
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import StrictCharField, StrictIntegerField
from gaia_site.api.rows import RowSerializer
from gaia_site.problems import MEDIA_TYPE, invalid
from gaia_site.schema import ProblemSerializer, describes, list_parameters, page_of

TAG = "locks"
ORDERINGS = ("lock_key", "expires_at", "acquired_at")
TTL_MOST_S = 86_400
WAIT_MOST_S = 30

KEY_TEXT = re.compile(r"[^\x00-\x1f\x7f-\x9f\ufffd]+")
"""Whatever a file may be called. The server reads bytes that are no UTF-8 as U+FFFD: two such keys would be one."""

KEY = OpenApiParameter(
    "key",
    {"type": "string", "maxLength": 255, "pattern": f"^{KEY_TEXT.pattern}$"},
    OpenApiParameter.PATH,
    description="The lock's name, such as a file's path. Percent-encoded UTF-8; slashes may stay.",
)


class LockSerializer(RowSerializer):
    """A held lock."""

    metadata = serializers.DictField()

    class Meta:
        model = DistributedLock
        fields = (
            "lock_key",
            "owner_id",
            "fencing_token",
            "acquired_at",
            "expires_at",
            "renewed_count",
            "metadata",
        )
        read_only_fields = fields


class AcquireSerializer(StrictSerializer):
    """Who wants it, for how long, and how long they wait for it."""

    owner_id = StrictCharField(max_length=255)
    ttl_s = StrictFloatField(min_value=0.001, max_value=TTL_MOST_S)
    wait_s = StrictFloatField(min_value=0, max_value=WAIT_MOST_S, default=0)
    metadata = ObjectField(
        bytes_most=METADATA_BYTES_MAX, required=False, help_text="Left out by its holder, it stays."
    )


class HolderSerializer(StrictSerializer):
    """Who holds it, and the proof."""

    owner_id = StrictCharField(max_length=255)
    fencing_token = StrictIntegerField(min_value=1, max_value=INTEGER_MOST)


class RenewLockSerializer(HolderSerializer):
    """The holder, and for how long more."""

    ttl_s = StrictFloatField(min_value=0.001, max_value=TTL_MOST_S, required=False, allow_null=True)


class LockRefusalSerializer(ProblemSerializer):
    """RFC 9457, and who holds the lock until when."""

    owner_id = serializers.CharField(required=False)
    expires_at = serializers.DateTimeField(required=False)


class HeldLockSerializer(serializers.Serializer):
    """A lock as its holder knows it."""

    lock_key = serializers.CharField()
    owner_id = serializers.CharField()
    fencing_token = serializers.IntegerField(help_text="Grows with every change of holder.")
    expires_at = serializers.DateTimeField()
    renewed_count = serializers.IntegerField()


class ReleasedLockSerializer(serializers.Serializer):
    """A lock given back."""

    lock_key = serializers.CharField()
    released = serializers.BooleanField()


class LockFilter(django_filters.FilterSet):
    """Which locks."""

    owner_id = django_filters.CharFilter(strip=False)

    class Meta:
        model = DistributedLock
        fields: tuple[str, ...] = ()


class Locks(CoordinationEndpoint):
    """All held locks."""

    scopes = {"GET": AGENTS}

    @describes(
        tag=TAG,
        summary="List held locks",
        answers={200: page_of(LockSerializer)},
        parameters=list_parameters(LockFilter, ORDERINGS),
        reads_coordination=True,
        operation_id="list_locks",
    )
    def get(self, request: Request) -> Response:
        """One page."""
        return self.one_page(access.locks(self.caller), LockFilter, ORDERINGS, LockSerializer)


class Lock(CoordinationEndpoint):
    """One held lock."""

    scopes = {"GET": AGENTS}

    @describes(
        tag=TAG,
        summary="One held lock",
        about="404 where nobody holds it.",
        answers={200: LockSerializer},
        errors=(404,),
        reads_coordination=True,
        parameters=[KEY],
        operation_id="get_lock",
    )
    def get(self, request: Request, key: str) -> Response:
        """The lock."""
        self.only("consistency", "min_index")
        check_key(key)
        revision = self.read_index()
        return self.answer(LockSerializer(selectors.lock(key)).data, revision=revision)


class Acquire(Step):
    """Take a lock."""

    thing = Lock
    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Take, renew or wait for a lock",
        about="Held by another: 409 with `owner_id` and `expires_at`, after `wait_s` in the queue. The same owner again renews.",
        request=AcquireSerializer,
        answers={200: HeldLockSerializer, (409, MEDIA_TYPE): LockRefusalSerializer},
        parameters=[KEY],
        operation_id="acquire_lock",
    )
    def post(self, request: Request, key: str) -> Response:
        """The lock."""
        self.only()
        check_key(key)
        wish = self.body(AcquireSerializer)
        held = services.acquire_lock(
            key,
            wish["owner_id"],
            ttl_s=wish["ttl_s"],
            wait_s=wish["wait_s"],
            metadata=wish.get("metadata"),
            by=self.by,
        )
        return self.answer(shown(held), revision=held.revision)


class Renew(Step):
    """Keep a lock."""

    thing = Lock
    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Prolong a lock",
        request=RenewLockSerializer,
        answers={200: HeldLockSerializer},
        errors=(412,),
        parameters=[KEY],
        operation_id="renew_lock",
    )
    def post(self, request: Request, key: str) -> Response:
        """The lock."""
        self.only()
        check_key(key)
        wish = self.body(RenewLockSerializer)
        held = services.renew_lock(
            key, wish["owner_id"], wish["fencing_token"], ttl_s=wish.get("ttl_s") or 0.0, by=self.by
        )
        return self.answer(shown(held), revision=held.revision)


class Release(Step):
    """Give a lock back."""

    thing = Lock
    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Give a lock back",
        request=HolderSerializer,
        answers={200: ReleasedLockSerializer},
        errors=(412,),
        parameters=[KEY],
        operation_id="release_lock",
    )
    def post(self, request: Request, key: str) -> Response:
        """That it is free."""
        self.only()
        check_key(key)
        wish = self.body(HolderSerializer)
        revision = services.release_lock(key, wish["owner_id"], wish["fencing_token"], by=self.by)
        return self.answer({"lock_key": key, "released": True}, revision=revision)


def check_key(key: str) -> None:
    """Refuses a key with characters that no lock has."""
    if len(key) > 255 or not KEY_TEXT.fullmatch(key):
        raise invalid(("path", "key"), "Must be up to 255 characters in UTF-8, and no control characters.")


def shown(held: services.HeldLock) -> dict[str, Any]:
    """A lock as its holder is told of it."""
    return {
        "lock_key": held.lock_key,
        "owner_id": held.owner_id,
        "fencing_token": held.fencing_token,
        "expires_at": held.expires_at,
        "renewed_count": held.renewed_count,
    }
