"""API endpoints that acquire, renew, release and inspect locks."""

import re
from typing import Any

import django_filters
from drf_spectacular.utils import OpenApiParameter, OpenApiResponse
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint, Step
from coordination.api.fields import INTEGER_MAX, ObjectField, StrictFloatField
from coordination.models import DistributedLock
from coordination.services.sessions import METADATA_BYTES_MAX
from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import StrictCharField, StrictIntegerField
from gaia_site.api.rows import RowSerializer
from gaia_site.api.schema import ProblemSerializer, describes, help_texts, list_parameters, page_of
from gaia_site.problems import MEDIA_TYPE, invalid

TAG = "locks"
ORDERINGS = ("lock_key", "expires_at", "acquired_at")
TTL_MAX_S = 86_400
WAIT_MAX_S = 30
HELD_BY_ANOTHER = (
    "`conflict`: another owner still holds the lock after `wait_s`, or the session that `owner_id` names "
    "ended during the wait. Try again later, with a new `Idempotency-Key` if you sent one."
)
NOT_THE_HOLDER = (
    "`stale-token`: the lock has expired or was released, or has another owner or token. Stop using the "
    "resource, and acquire the lock again if you still need it."
)

KEY_TEXT = re.compile(r"[^\x00-\x1f\x7f-\x9f\ufffd]+")
"""The pattern of a lock key, which is permissive enough for file names.

U+FFFD is excluded because the server decodes invalid UTF-8 to it, so two different keys could collide.
"""

KEY = OpenApiParameter(
    "key",
    {"type": "string", "maxLength": 255, "pattern": f"^{KEY_TEXT.pattern}$"},
    OpenApiParameter.PATH,
    description=(
        "The lock's name, such as a file path: up to 255 characters, compared exactly. "
        "Percent-encode it as UTF-8. Slashes can stay as they are, except at the very end of the URL's "
        "path, where a plain slash is ignored."
    ),
)


class LockSerializer(RowSerializer):
    """A held lock."""

    metadata = serializers.DictField(help_text="The object that the holder attached.")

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
        extra_kwargs = help_texts(
            owner_id="The name under which the lock is held.",
            fencing_token="Identifies this holder's grant. Each new holder gets a greater token.",  # noqa: S106  its description
            expires_at="When the lock expires, unless it is renewed.",
            renewed_count="How many times this holder has renewed the lock.",
        )


class AcquireSerializer(StrictSerializer):
    """A request for a lock."""

    owner_id = StrictCharField(
        max_length=255,
        help_text=(
            "The name to hold the lock under. It is not a secret. Use a session's name to have the "
            "lock released when that session ends or fails."
        ),
    )
    ttl_s = StrictFloatField(
        min_value=0.001,
        max_value=TTL_MAX_S,
        help_text="How long to hold the lock without a renewal, in seconds, up to a day.",
    )
    wait_s = StrictFloatField(
        min_value=0,
        max_value=WAIT_MAX_S,
        default=0,
        help_text="How long to wait if another owner holds the lock, in seconds.",
    )
    metadata = ObjectField(
        bytes_max=METADATA_BYTES_MAX,
        required=False,
        help_text=(
            "Any JSON object of up to 16 KiB, shown with the lock. If the holder omits it, the "
            "previous one is kept."
        ),
    )


class HolderSerializer(StrictSerializer):
    """Identifies the holder of a lock."""

    owner_id = StrictCharField(max_length=255, help_text="The name that the lock was acquired under.")
    fencing_token = StrictIntegerField(
        min_value=1,
        max_value=INTEGER_MAX,
        help_text="The token that you received when you acquired the lock.",
    )


class RenewLockSerializer(HolderSerializer):
    """A lock to renew."""

    ttl_s = StrictFloatField(
        min_value=0.001,
        max_value=TTL_MAX_S,
        required=False,
        allow_null=True,
        help_text=(
            "How long to hold the lock from now, in seconds. Defaults to the last `ttl_s` that you sent."
        ),
    )


class LockRefusalSerializer(ProblemSerializer):
    """An error (RFC 9457) that names the lock's holder."""

    owner_id = serializers.CharField(required=False, help_text="The current holder.")
    expires_at = serializers.DateTimeField(
        required=False, help_text="When the lock expires, unless its holder renews it."
    )


class HeldLockSerializer(serializers.Serializer):
    """A lock that you hold."""

    lock_key = serializers.CharField()
    owner_id = serializers.CharField()
    fencing_token = serializers.IntegerField(
        help_text=(
            "Send this token to renew or release the lock, and with every write to the resource that "
            "it protects. Each new holder gets a greater token."
        )
    )
    expires_at = serializers.DateTimeField(help_text="When the lock expires, unless you renew it.")
    renewed_count = serializers.IntegerField(help_text="How many times you have renewed the lock.")


class ReleasedLockSerializer(serializers.Serializer):
    """A lock that was released."""

    lock_key = serializers.CharField()
    released = serializers.BooleanField(help_text="Always true.")


class LockFilter(django_filters.FilterSet):
    """Query filters for the list of locks."""

    owner_id = django_filters.CharFilter(strip=False, help_text="Only locks held under this name.")

    class Meta:
        model = DistributedLock
        fields: tuple[str, ...] = ()


class Locks(CoordinationEndpoint):
    """The collection of held locks."""

    scopes = {"GET": AGENTS}

    @describes(
        tag=TAG,
        summary="List locks",
        about="Returns a page of the locks that are held, sorted by key by default.",
        answers={200: page_of(LockSerializer)},
        parameters=list_parameters(LockFilter, ORDERINGS),
        reads_coordination=True,
        operation_id="list_locks",
    )
    def get(self, request: Request) -> Response:
        """Return a page of locks."""
        return self.one_page(access.locks(self.caller), LockFilter, ORDERINGS, LockSerializer)


class Lock(CoordinationEndpoint):
    """One held lock."""

    scopes = {"GET": AGENTS}

    @describes(
        tag=TAG,
        summary="Retrieve a lock",
        about="Returns a lock's holder, fencing token and expiry.",
        answers={200: LockSerializer},
        errors={404: "`not-found`: nobody holds this lock."},
        reads_coordination=True,
        parameters=[KEY],
        operation_id="get_lock",
    )
    def get(self, request: Request, key: str) -> Response:
        """Return the lock."""
        self.only("consistency", "min_index")
        # Routing sees the decoded path, so it may have taken an encoded slash for the optional trailing one.
        if getattr(request, "scope", {}).get("raw_path", b"").endswith((b"%2F", b"%2f")):
            key = request.path.partition("/locks/")[2]
        check_key(key)
        revision = self.read_index()
        return self.answer(LockSerializer(selectors.lock(key)).data, revision=revision)


class Acquire(Step):
    """The endpoint that acquires a lock."""

    resource_view = Lock
    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Acquire a lock",
        about=(
            "Acquires the lock for `ttl_s` seconds. If another owner holds it, the request queues for "
            "up to `wait_s`, and waiters are served in order. Acquiring under the holder's `owner_id` "
            "renews the lock and returns the same token.\n\n"
            "Send the `fencing_token` with every write to the protected resource, which should reject "
            "a token older than the newest it has seen."
        ),
        request=AcquireSerializer,
        answers={
            200: HeldLockSerializer,
            (409, MEDIA_TYPE): OpenApiResponse(LockRefusalSerializer, HELD_BY_ANOTHER),
        },
        parameters=[KEY],
        operation_id="acquire_lock",
    )
    def post(self, request: Request, key: str) -> Response:
        """Acquire the lock and return it with its fencing token."""
        self.only()
        check_key(key)
        body = self.body(AcquireSerializer)
        held = services.acquire_lock(
            key,
            body["owner_id"],
            ttl_s=body["ttl_s"],
            wait_s=body["wait_s"],
            metadata=body.get("metadata"),
            by=self.by,
        )
        return self.answer(shown(held), revision=held.revision)


class Renew(Step):
    """The endpoint that renews a lock."""

    resource_view = Lock
    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Renew a lock",
        about=(
            "Sets a lock that you hold to expire `ttl_s` seconds from now. Its fencing token stays the same."
        ),
        request=RenewLockSerializer,
        answers={200: HeldLockSerializer},
        errors={412: NOT_THE_HOLDER},
        parameters=[KEY],
        operation_id="renew_lock",
    )
    def post(self, request: Request, key: str) -> Response:
        """Renew the lock and return it with its new expiry."""
        self.only()
        check_key(key)
        body = self.body(RenewLockSerializer)
        held = services.renew_lock(
            key, body["owner_id"], body["fencing_token"], ttl_s=body.get("ttl_s") or 0.0, by=self.by
        )
        return self.answer(shown(held), revision=held.revision)


class Release(Step):
    """The endpoint that releases a lock."""

    resource_view = Lock
    scopes = {"POST": AGENTS}

    @describes(
        tag=TAG,
        summary="Release a lock",
        about="Releases a lock that you hold. If others are waiting, it passes to the first of them.",
        request=HolderSerializer,
        answers={200: ReleasedLockSerializer},
        errors={412: NOT_THE_HOLDER},
        parameters=[KEY],
        operation_id="release_lock",
    )
    def post(self, request: Request, key: str) -> Response:
        """Release the lock."""
        self.only()
        check_key(key)
        body = self.body(HolderSerializer)
        revision = services.release_lock(key, body["owner_id"], body["fencing_token"], by=self.by)
        return self.answer({"lock_key": key, "released": True}, revision=revision)


def check_key(key: str) -> None:
    """Raise a validation problem unless `key` is a valid lock key."""
    if len(key) > 255 or not KEY_TEXT.fullmatch(key):
        raise invalid(
            ("path", "key"), "Must be valid UTF-8 of up to 255 characters, without control characters."
        )


def shown(held: services.HeldLock) -> dict[str, Any]:
    """Return the response body for an acquired or renewed lock."""
    return {
        "lock_key": held.lock_key,
        "owner_id": held.owner_id,
        "fencing_token": held.fencing_token,
        "expires_at": held.expires_at,
        "renewed_count": held.renewed_count,
    }
