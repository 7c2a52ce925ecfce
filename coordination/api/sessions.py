"""API endpoints for sessions: registration, updates, status changes and deregistration."""

from collections.abc import Mapping
from typing import Any

import django_filters
from django.db.models import QuerySet
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from coordination import access, selectors, services
from coordination.api.endpoint import AGENTS, CoordinationEndpoint, Step, in_order
from coordination.api.fields import (
    INTEGER_MAX,
    ObjectField,
    OneOfField,
    SessionNameField,
    StrictBooleanField,
    StrictFloatField,
    StrictUUIDField,
    TimeWindowSerializer,
    capabilities,
)
from coordination.api.refusals import item
from coordination.errors import NotFound, RejectedError
from coordination.models import ClaudeSession, Health, Lesson, Provider, SessionStatus, Tier
from coordination.services.enqueueing import sessions_named
from coordination.services.sessions import METADATA_BYTES_MAX
from gaia_site.api.endpoint import StrictSerializer, shared_serializer
from gaia_site.api.fields import Flag, StrictCharField, StrictIntegerField, choices_filter
from gaia_site.api.rows import RowSerializer
from gaia_site.api.schema import (
    NOT_FOUND,
    describes,
    help_texts,
    lines_of,
    list_parameters,
    one_or_many,
    page_of,
)
from gaia_site.keys import Principal
from gaia_site.problems import Problem, invalid

TAG = "sessions"
ORDERINGS = ("created_at", "session_name", "updated_at")
TASKS_MAX = 1_000
LEASE_MIN_S = 5
LEASE_MAX_S = 3_600
ABOUT_LESSON = "A lesson whose tasks the session prefers, or null for none. It still gets other tasks."
ABOUT_WINDOWS = (
    "Up to 20 windows. The session gets tasks only while one is open, or always if there are none."
)
ABOUT_CAPABILITIES = (
    "What the agent can do, such as `python`. Matched against a task's `required_capabilities`."
)
ABOUT_OPTIONAL_LEASE = (
    "The session's lease token. Optional with a key of the session's owner, or one with `admin`."
)
NOT_THE_OWNER = (
    "`permission-denied`: use a key of the session's owner with the scope `agent`, or a key with `admin`."
)
WRONG_LEASE = "`lease-expired`: the `lease_token` is not the session's current one, or is not yours."
WRONG_OR_NO_LEASE = f"{WRONG_LEASE} Without the scope `admin`, an offline session also gives `lease-expired`."


class SessionSerializer(RowSerializer):
    """A running agent known to the cluster."""

    lesson_id = serializers.UUIDField(
        allow_null=True, help_text="The lesson whose tasks the session prefers."
    )
    time_windows = TimeWindowSerializer(many=True, help_text="When the session gets tasks. Empty for always.")
    capabilities = serializers.ListField(child=serializers.CharField())
    metadata = serializers.DictField()

    class Meta:
        model = ClaudeSession
        fields = (
            "id",
            "session_name",
            "tier",
            "provider",
            "status",
            "health_status",
            "lease_expires_at",
            "last_heartbeat",
            "current_task_count",
            "max_concurrent_tasks",
            "consecutive_failures",
            "lesson_id",
            "time_windows",
            "time_window_start",
            "time_window_end",
            "capabilities",
            "metadata",
            "load",
            "tasks_completed",
            "tasks_failed",
            "avg_task_s",
            "created_at",
            "updated_at",
        )
        read_only_fields = fields
        extra_kwargs = help_texts(
            lease_expires_at=(
                "When the lease expires, unless a heartbeat renews it. It means nothing once the session "
                "is `offline`, and can then still be in the future."
            ),
            current_task_count="The number of tasks that the session holds now.",
            consecutive_failures="Task failures in a row. At three, the session becomes `failed`.",
            time_window_start="The earliest `start` of `time_windows`. Null if there are none, or one has no start.",
            time_window_end="The latest `end` of `time_windows`. Null if there are none, or one has no end.",
            load="The load reported in the last heartbeat. It has no effect on scheduling.",
            tasks_failed="The number of attempts that the session failed or let expire.",
            avg_task_s="The mean time from claim to completion, in seconds.",
        )


class NewSessionNameField(SessionNameField):
    """The name of a new session, which must also be usable in a URL.

    `sessions/web/` refers to the session `web`, and clients normalize the path segments `.` and `..` away.
    """

    def run_validators(self, value: str) -> None:
        """Run the checks for any session name, then reject names that no URL could refer to."""
        super().run_validators(value)
        if value.endswith("/") or value in (".", ".."):
            raise serializers.ValidationError("Must not end with a slash, or be '.' or '..'.")


class NewSessionSerializer(StrictSerializer):
    """A session to register."""

    session_name = NewSessionNameField(
        help_text=(
            "A unique name of letters, digits and `. _ : / -`. It must not end with a slash, or be "
            "`.` or `..`."
        )
    )
    tier = OneOfField(
        choices=Tier.choices, help_text="Matched against a task's `required_tier`. It grants no permissions."
    )
    provider = OneOfField(
        choices=Provider.choices,
        help_text="The model provider behind the agent. It has no effect on scheduling.",
    )
    max_concurrent_tasks = StrictIntegerField(
        min_value=1,
        max_value=TASKS_MAX,
        default=5,
        help_text="The maximum number of tasks that the session can hold at once.",
    )
    lesson_id = StrictUUIDField(required=False, allow_null=True, help_text=ABOUT_LESSON)
    time_windows = TimeWindowSerializer(many=True, required=False, max_length=20, help_text=ABOUT_WINDOWS)
    capabilities = capabilities(required=False, help_text=ABOUT_CAPABILITIES)
    metadata = ObjectField(
        bytes_max=METADATA_BYTES_MAX,
        required=False,
        help_text="Any JSON object of up to 16 KiB, for your own use.",
    )
    accepts_push = StrictBooleanField(
        default=False,
        help_text=(
            "If true, the cluster may assign tasks of any type to the session without a claim "
            "request. Each arrives as an `assigned` directive, which every heartbeat response repeats "
            "until you start or renew the task, or a claim returns it. Get its `task_data` from that "
            "claim, or by retrieving the task."
        ),
    )
    lease_token = StrictIntegerField(
        required=False,
        allow_null=True,
        min_value=1,
        max_value=INTEGER_MAX,
        help_text=(
            "Send the current token to resume a live session and keep its claims. The request "
            "replaces all settings, so omitted fields return to their defaults."
        ),
    )
    lease_ttl_s = StrictFloatField(
        required=False,
        allow_null=True,
        min_value=LEASE_MIN_S,
        max_value=LEASE_MAX_S,
        help_text=(
            "How long the lease lasts after each heartbeat, in seconds. If you set it, "
            "`heartbeat_interval_s` is a third of it. Defaults to the server's setting, normally 30."
        ),
    )


class GrantedSessionSerializer(serializers.Serializer):
    """A registered session with its lease."""

    id = serializers.UUIDField()
    session_name = serializers.CharField()
    tier = serializers.ChoiceField(choices=Tier.choices)
    provider = serializers.ChoiceField(choices=Provider.choices)
    status = serializers.ChoiceField(choices=SessionStatus.choices)
    health_status = serializers.ChoiceField(choices=Health.choices)
    lease_token = serializers.IntegerField(
        help_text="Send this token with heartbeats and claims. Each new lease has a greater one."
    )
    lease_expires_at = serializers.DateTimeField(
        help_text="When the lease expires, unless a heartbeat renews it."
    )
    heartbeat_interval_s = serializers.FloatField(help_text="How often to send a heartbeat, in seconds.")
    current_task_count = serializers.IntegerField(help_text="The number of tasks that the session holds now.")
    max_concurrent_tasks = serializers.IntegerField()
    lesson_id = serializers.UUIDField(
        allow_null=True, help_text="The lesson whose tasks the session prefers."
    )
    time_windows = TimeWindowSerializer(many=True)
    capabilities = serializers.ListField(child=serializers.CharField())
    metadata = ObjectField(bytes_max=METADATA_BYTES_MAX)
    how = serializers.ChoiceField(choices=["new", "resumed", "takeover"])


class ChangedSessionSerializer(StrictSerializer):
    """Changes to a session. Omitted fields keep their values."""

    is_patch = True

    max_concurrent_tasks = StrictIntegerField(
        required=False,
        min_value=1,
        max_value=TASKS_MAX,
        help_text="The maximum number of tasks that the session can hold at once.",
    )
    lesson_id = StrictUUIDField(required=False, allow_null=True, help_text=ABOUT_LESSON)
    time_windows = TimeWindowSerializer(many=True, required=False, max_length=20, help_text=ABOUT_WINDOWS)
    capabilities = capabilities(required=False, help_text=ABOUT_CAPABILITIES)
    metadata = ObjectField(
        bytes_max=METADATA_BYTES_MAX,
        required=False,
        help_text="Any JSON object of up to 16 KiB. It replaces the previous one.",
    )
    lease_token = StrictIntegerField(
        required=False, allow_null=True, min_value=1, max_value=INTEGER_MAX, help_text=ABOUT_OPTIONAL_LEASE
    )


class ReasonSerializer(StrictSerializer):
    """The body is optional."""

    reason = StrictCharField(
        required=False,
        allow_blank=True,
        max_length=500,
        default="",
        help_text="Why the change is made. It is recorded in the event history.",
    )
    lease_token = StrictIntegerField(
        required=False, allow_null=True, min_value=1, max_value=INTEGER_MAX, help_text=ABOUT_OPTIONAL_LEASE
    )


class ReleasedSerializer(serializers.Serializer):
    """A session that has failed or signed off, and what happened to its tasks."""

    session_name = serializers.CharField()
    status = serializers.ChoiceField(choices=["failed", "offline"])
    requeued = serializers.IntegerField(help_text="The number of its tasks that returned to the queue.")
    failed = serializers.IntegerField(
        help_text="The number of its tasks that failed because they had no retries left."
    )


class SessionFilter(django_filters.FilterSet):
    """Query filters for the list of sessions."""

    status = choices_filter(SessionStatus, help_text="Only sessions with this status.")
    health_status = choices_filter(Health, help_text="Only sessions with this health.")
    tier = choices_filter(Tier, help_text="Only sessions of this tier.")
    provider = choices_filter(Provider, help_text="Only sessions with this provider.")
    lesson_id = django_filters.UUIDFilter(
        field_name="lesson_id", help_text="Only sessions that prefer this lesson."
    )
    available = Flag(
        method="filter_available",
        help_text="If true, only sessions that can take a task now. If false, only those that cannot.",
    )

    class Meta:
        model = ClaudeSession
        fields: tuple[str, ...] = ()

    def filter_available(
        self, rows: QuerySet[ClaudeSession], name: str, value: Any
    ) -> QuerySet[ClaudeSession]:
        """Keep the sessions that can take a task now, or those that cannot if `value` is false."""
        available = ClaudeSession.objects.available()
        return (
            rows.filter(pk__in=available.values("pk"))
            if value
            else rows.exclude(pk__in=available.values("pk"))
        )


class Sessions(CoordinationEndpoint):
    """The collection of sessions."""

    scopes = {"GET": AGENTS, "POST": AGENTS}

    @describes(
        tag=TAG,
        summary="List sessions",
        about="Returns a page of sessions, including offline ones, oldest first by default.",
        answers={200: page_of(SessionSerializer)},
        parameters=list_parameters(SessionFilter, ORDERINGS),
        reads_coordination=True,
        operation_id="list_sessions",
    )
    def get(self, request: Request) -> Response:
        """Return a page of sessions."""
        return self.one_page(access.sessions(self.caller), SessionFilter, ORDERINGS, SessionSerializer)

    @describes(
        tag=TAG,
        summary="Register sessions",
        about=(
            "Registers a session and grants it a lease. Keep the `lease_token`, and send a heartbeat "
            "every `heartbeat_interval_s` seconds.\n\n"
            "To resume a live session, send its `lease_token`. If the name's previous lease has "
            "ended, you take the name over with a new token and none of its old claims.\n\n"
            "To register a batch, send a list. The response is 200 with one result per session, in "
            "order: `status` is that item's HTTP status, and `state` is the session's status."
        ),
        request=one_or_many(NewSessionSerializer),
        answers={201: GrantedSessionSerializer, 200: lines_of(GrantedSessionSerializer)},
        errors={
            409: (
                "`conflict`: the name belongs to a live session. Send its `lease_token` with a key of "
                "its owner, wait for the lease to expire, or choose another name. Also returned if a "
                "resumed session holds more tasks than the new `max_concurrent_tasks`."
            )
        },
        operation_id="register_session",
    )
    def post(self, request: Request) -> Response:
        """Register one session (201) or a batch (200)."""
        self.only()
        items = self.items()
        if items is not None:
            return self._post_many(items)
        body = self.body(NewSessionSerializer)
        check_lesson(body.get("lesson_id"))
        grant = services.register_session(new_session(body, self.caller), by=self.by)
        return self.answer(granted(body, grant), revision=grant.revision, status=201)

    def _post_many(self, items: list[Any]) -> Response:
        valid, errors = self.check_items(items, NewSessionSerializer)
        lessons = _known_lessons(body.get("lesson_id") for body in valid.values())
        for index in [
            index for index, body in valid.items() if (body.get("lesson_id") or None) not in {None, *lessons}
        ]:
            errors[index] = item(no_such_lesson(("body", index, "lesson_id")))
            del valid[index]
        answers = (
            services.register_sessions(
                [new_session(body, self.caller) for body in valid.values()], by=self.by
            )
            if valid
            else []
        )
        done = {
            index: item(answer) if isinstance(answer, RejectedError) else item(granted(body, answer), 201)
            for (index, body), answer in zip(valid.items(), answers, strict=True)
        }
        return self.answer(
            in_order(done, errors), revision=max((answer.revision for answer in answers), default=0)
        )


class OneSession(CoordinationEndpoint):
    """The base class of the views that act on one session."""

    def authorized_body(self, name: str, serializer: type[serializers.Serializer]) -> dict[str, Any]:
        """Return the validated body, with a `lease_token` of 0 if it has none.

        Raises unless the caller has the session's lease token, owns the session, or is an operator. This is
        only a first check against rows that may lag. The node decides on the token and on ownership.
        """
        self.only()
        body = self.body(serializer)
        lease_token = body.get("lease_token") or 0
        # A token is the revision that granted it, so the row cannot judge one above the watermark. Read the
        # watermark first, so that the row is at least as new.
        is_projected = lease_token and lease_token <= selectors.projected_revision()
        session = sessions_named({name}).get(name)
        if session is None or session.session_name != name:  # a path does not take the session's id
            raise NotFound("session", name)
        if is_projected and lease_token != session.lease_token:
            raise Problem("lease-expired", "This lease_token is not the session's current one.")
        owner_id = self.caller.user.pk if self.caller.user else None
        is_own = lease_token or (owner_id is not None and owner_id == session.user_id)
        if not is_own and not access.may_operate(self.caller):
            raise Problem(
                "permission-denied", "Use a key of the session's owner, or one with the scope admin."
            )
        return {**body, "lease_token": lease_token}


class Session(OneSession):
    """One session."""

    scopes = {"GET": AGENTS, "PATCH": AGENTS, "DELETE": AGENTS}

    @describes(
        tag=TAG,
        summary="Retrieve a session",
        about="Returns a session's settings, status and counters.",
        answers={200: SessionSerializer},
        errors={404: NOT_FOUND},
        reads_coordination=True,
        operation_id="get_session",
    )
    def get(self, request: Request, name: str) -> Response:
        """Return the session."""
        self.only("consistency", "min_index")
        revision = self.read_index()
        session = selectors.session(name)
        return self.answer(SessionSerializer(session).data, revision=revision)

    @describes(
        tag=TAG,
        summary="Update a session",
        about=(
            "Changes a session's settings. The changes last until it next registers, which replaces "
            "all settings."
        ),
        request=ChangedSessionSerializer,
        answers={200: SessionSerializer},
        errors={
            403: NOT_THE_OWNER,
            404: NOT_FOUND,
            409: (
                "`conflict`: the session holds more tasks than the new `max_concurrent_tasks`. Wait "
                f"for some to finish. {WRONG_OR_NO_LEASE}"
            ),
        },
        operation_id="update_session",
    )
    def patch(self, request: Request, name: str) -> Response:
        """Update the session and return it."""
        change = self.authorized_body(name, ChangedSessionSerializer)
        check_lesson(change.get("lesson_id"))
        if "lesson_id" in change:
            change["lesson_id"] = change["lesson_id"] or ""
        for listed in ("time_windows", "capabilities"):
            if listed in change:
                change[listed] = tuple(change[listed])
        grant = services.update_session(name, by=self.by, **change)
        session = self.read_after_write(grant.revision, lambda: selectors.session(name))
        data = (
            SessionSerializer(session).data
            | _echoed_fields(change)
            | {
                "status": grant.status,
                "health_status": grant.health_status,
                "lease_expires_at": grant.lease_expires_at,
                "max_concurrent_tasks": grant.max_concurrent_tasks,
                "current_task_count": grant.current_task_count,
            }
        )
        return self.answer(data, revision=grant.revision)

    @describes(
        tag=TAG,
        summary="Deregister a session",
        about=(
            "Signs the session off. Its tasks return to the queue at once, and locks whose `owner_id` "
            "is its name are released. A task's first three hand-backs do not use up a retry. A later "
            "one does, and fails the task instead if it has none left.\n\n"
            "You can send a JSON body with a `reason` and the `lease_token`. Without the token, the "
            "request ends whichever lease the name has now, even if another agent has taken the name "
            "over."
        ),
        request=ReasonSerializer,
        answers={200: ReleasedSerializer},
        errors={403: NOT_THE_OWNER, 404: NOT_FOUND, 409: WRONG_LEASE},
        operation_id="deregister_session",
    )
    def delete(self, request: Request, name: str) -> Response:
        """Deregister the session and report what happened to its tasks."""
        body = self.authorized_body(name, ReasonSerializer)
        released = services.deregister_session(
            name, by=self.by, lease_token=body["lease_token"], reason=body["reason"]
        )
        return self.answer(_released(released, "offline"), revision=released.revision)


class _Transition(OneSession, Step):
    """The base class of the views with which an operator or a session's owner changes its status."""

    resource_view = Session
    scopes = {"POST": AGENTS}

    def set_status(self, name: str, to: str) -> Response:
        """Set the session's status to `to` and return the session."""
        body = self.authorized_body(name, ReasonSerializer)
        grant = services.set_session_status(
            name, to, by=self.by, reason=body["reason"], lease_token=body["lease_token"]
        )
        session = self.read_after_write(grant.revision, lambda: selectors.session(name))
        data = SessionSerializer(session).data | {
            "status": grant.status,
            "health_status": grant.health_status,
            "current_task_count": grant.current_task_count,
        }
        return self.answer(data, revision=grant.revision)


def _describes_transition(verb: str, about: str, *, conflict: str) -> Any:
    return describes(
        tag=TAG,
        summary=f"{verb.capitalize()} a session",
        about=about,
        request=ReasonSerializer,
        answers={200: SessionSerializer},
        errors={403: NOT_THE_OWNER, 404: NOT_FOUND, 409: f"`conflict`: {conflict} {WRONG_OR_NO_LEASE}"},
        operation_id=f"{verb}_session",
    )


class Pause(_Transition):
    """The endpoint that pauses a session."""

    @_describes_transition(
        "pause",
        (
            "Stops the session getting new tasks until it is resumed. It keeps the tasks that it "
            "holds, and receives a `pause` directive with each heartbeat."
        ),
        conflict="the session is draining, failed or offline.",
    )
    def post(self, request: Request, name: str) -> Response:
        """Pause the session and return it."""
        return self.set_status(name, SessionStatus.PAUSED.value)


class Resume(_Transition):
    """The endpoint that resumes a session."""

    @_describes_transition(
        "resume",
        (
            "Lets a paused, draining or failed session get tasks again, and resets its count of "
            "consecutive failures. It receives a `resume` directive with its next heartbeat."
        ),
        conflict="the session is offline. Register it again.",
    )
    def post(self, request: Request, name: str) -> Response:
        """Resume the session and return it."""
        return self.set_status(name, SessionStatus.IDLE.value)


class Drain(_Transition):
    """The endpoint that drains a session."""

    @_describes_transition(
        "drain",
        (
            "Lets the session finish the tasks that it holds, but gives it no new ones. It receives a "
            "`drain` directive with each heartbeat. Use this before you shut an agent down."
        ),
        conflict="the session is failed or offline.",
    )
    def post(self, request: Request, name: str) -> Response:
        """Start draining the session and return it."""
        return self.set_status(name, SessionStatus.DRAINING.value)


class Fail(_Transition):
    """The endpoint that marks a session as failed."""

    @describes(
        tag=TAG,
        summary="Fail a session",
        about=(
            "Marks the session as `failed`, so that it gets no tasks until it is resumed. Each of its "
            "tasks returns to the queue and uses up a retry, or fails if it has none left. Locks "
            "whose `owner_id` is its name are released."
        ),
        request=ReasonSerializer,
        answers={200: ReleasedSerializer},
        errors={
            403: NOT_THE_OWNER,
            404: NOT_FOUND,
            409: f"`conflict`: the session is offline. {WRONG_OR_NO_LEASE}",
        },
        operation_id="fail_session",
    )
    def post(self, request: Request, name: str) -> Response:
        """Fail the session and report what happened to its tasks."""
        body = self.authorized_body(name, ReasonSerializer)
        released = services.fail_session(name, body["reason"], by=self.by, lease_token=body["lease_token"])
        return self.answer(_released(released, "failed"), revision=released.revision)


def check_lesson(lesson_id: Any) -> None:
    """Raise a validation problem if `lesson_id` is given and the lesson does not exist."""
    if lesson_id and lesson_id not in _known_lessons([lesson_id]):
        raise no_such_lesson(("body", "lesson_id"))


def no_such_lesson(loc: tuple[str | int, ...]) -> Problem:
    """Return the validation problem for an unknown lesson id at `loc`."""
    return invalid(loc, "There is no such lesson.")


def _known_lessons(lesson_ids: Any) -> set[Any]:
    wanted = {lesson_id for lesson_id in lesson_ids if lesson_id}
    return set(Lesson.objects.filter(pk__in=wanted).values_list("pk", flat=True)) if wanted else set()


def new_session(body: Mapping[str, Any], caller: Principal) -> services.NewSession:
    """Convert a validated body to the service's `NewSession`."""
    return services.NewSession(
        session_name=body["session_name"],
        tier=body["tier"],
        provider=body["provider"],
        max_concurrent_tasks=body["max_concurrent_tasks"],
        lesson_id=body.get("lesson_id"),
        time_windows=tuple(body.get("time_windows", ())),
        capabilities=tuple(body.get("capabilities", ())),
        metadata=body.get("metadata", {}),
        accepts_push=body["accepts_push"],
        user_id=caller.user.pk if caller.user else None,
        lease_token=body.get("lease_token") or 0,
        lease_ttl_s=body.get("lease_ttl_s"),
    )


def granted(body: Mapping[str, Any], grant: services.SessionGrant) -> dict[str, Any]:
    """Return the response body for a registration."""
    return {
        "id": grant.id,
        "session_name": grant.session_name,
        "tier": body["tier"],
        "provider": body["provider"],
        "status": grant.status,
        "health_status": grant.health_status,
        "lease_token": grant.lease_token,
        "lease_expires_at": grant.lease_expires_at,
        "heartbeat_interval_s": grant.heartbeat_interval_s,
        "current_task_count": grant.current_task_count,
        "max_concurrent_tasks": grant.max_concurrent_tasks,
        **_echoed_fields(
            {"lesson_id": None, "time_windows": (), "capabilities": (), "metadata": {}} | dict(body)
        ),
        "how": grant.how,
    }


def _echoed_fields(body: Mapping[str, Any]) -> dict[str, Any]:
    """Return the request's fields that the response echoes, in their response format."""
    data: dict[str, Any] = {}
    if "lesson_id" in body:
        data["lesson_id"] = body["lesson_id"] or None
    if "time_windows" in body:
        data["time_windows"] = list(
            map(shared_serializer(TimeWindowSerializer).to_representation, body["time_windows"])
        )
    if "capabilities" in body:
        data["capabilities"] = list(body["capabilities"])
    if "metadata" in body:
        data["metadata"] = body["metadata"]
    return data


def _released(released: services.Released, status: str) -> dict[str, Any]:
    return {
        "session_name": released.session_name,
        "status": status,
        "requeued": released.requeued,
        "failed": released.failed,
    }
