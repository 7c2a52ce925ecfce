"""Endpoints for the alerts of the caller's classrooms, and for a teacher's actions on them."""

import uuid
from collections.abc import Callable
from typing import Any, ClassVar

import django_filters
from django.db import transaction
from rest_framework import serializers
from rest_framework.request import Request
from rest_framework.response import Response

from gaia_site.api.endpoint import StrictSerializer
from gaia_site.api.fields import Flag, StrictIntegerField, WholeNumberFilter, choices_filter
from gaia_site.api.pagination import filtered, page
from gaia_site.api.schema import NOT_FOUND, describes, list_parameters, page_of, page_parameters
from usability import access, services
from usability.api.endpoint import EmptySerializer, UsabilityEndpoint
from usability.api.fields import NoteField, SlugField
from usability.api.rows import AlertSerializer, InterventionSerializer
from usability.kinds import OPEN_ALERT_STATES, AlertSeverity, AlertState
from usability.models import TeacherDashboardAlert
from usability.querysets import UNACKNOWLEDGED, TeacherDashboardAlertQuerySet

TAG = "alerts"
TEACHERS = ("teacher", "admin")
ORDERINGS = ("-created_at", "seq", "updated_at")
INTERVENTION_ORDERINGS = ("-at",)
NOTE_MAX = 1_000
DEFAULT_KIND = "other"
ABOUT_KIND = (
    "The kind of help. The portal uses `talked`, `explained`, `hinted`, `encouraged`, `paired`, `technical` "
    "and `other`. You can use any name of up to 50 lower-case letters, digits, `_` and `-`."
)
ALREADY_CLOSED = (
    "`conflict`: the alert is already resolved, dismissed or expired. Retrieve it to see its state."
)


class AlertFilter(django_filters.FilterSet):
    """The query filters of the alert list."""

    state = choices_filter(AlertState, method="filter_state", help_text="Only alerts in this state.")
    severity = choices_filter(AlertSeverity, help_text="Only alerts of this severity.")
    app_name = django_filters.CharFilter(max_length=100, help_text="Only alerts about this app.")
    student_id = django_filters.CharFilter(
        field_name="student_id", max_length=100, help_text="Only alerts about the pupil with this pseudonym."
    )
    alert_type = django_filters.CharFilter(
        max_length=100, help_text="Only alerts of this type, such as `help` or `accuracy`."
    )
    classroom_id = django_filters.UUIDFilter(
        field_name="classroom_id", help_text="Only alerts of this class."
    )
    unacknowledged = Flag(
        method="filter_unacknowledged",
        help_text=(
            "If true, only alerts that nobody has acknowledged since they were raised or came back. "
            "If false, only the others."
        ),
    )
    open = Flag(
        field_name="closed_at",
        lookup_expr="isnull",
        help_text=(
            "If true, only alerts that are not resolved, dismissed or expired. If false, only those that are."
        ),
    )
    after_seq = WholeNumberFilter(
        field_name="seq",
        lookup_expr="gt",
        min_value=0,
        max_value=2**63 - 1,
        help_text=(
            "Only alerts whose `seq` is greater than this. Each class has its own sequence, so send "
            "`classroom_id` too. Measuring an intervention's `effect` does not change `seq`."
        ),
    )

    class Meta:
        model = TeacherDashboardAlert
        fields: tuple[str, ...] = ()

    def filter_state(
        self, rows: TeacherDashboardAlertQuerySet, _name: str, state: str
    ) -> TeacherDashboardAlertQuerySet:
        """Filter by state. For an open state, narrow the search to the few open alerts first."""
        return (rows.open() if state in OPEN_ALERT_STATES else rows).filter(state=state)

    def filter_unacknowledged(
        self,
        rows: TeacherDashboardAlertQuerySet,
        _name: str,
        wanted: bool,  # noqa: FBT001 - as django-filter calls it
    ) -> TeacherDashboardAlertQuerySet:
        """Keep the unacknowledged alerts if `wanted`, and otherwise all the others."""
        return rows.filter(UNACKNOWLEDGED if wanted else ~UNACKNOWLEDGED)


class RemarkSerializer(StrictSerializer):
    """The body is optional."""

    note = NoteField(
        max_length=NOTE_MAX,
        required=False,
        default="",
        help_text=(
            "The teacher's note, in up to 1,000 characters. Unless it is empty, it replaces the alert's note."
        ),
    )


class NewInterventionSerializer(StrictSerializer):
    """Help that a teacher has given."""

    intervention_note = NoteField(
        max_length=NOTE_MAX,
        required=False,
        default="",
        help_text="What the teacher did, in up to 1,000 characters.",
    )
    kind = SlugField(default=DEFAULT_KIND, help_text=ABOUT_KIND)


class OptionalHelpSerializer(NewInterventionSerializer):
    """The fields with which an action on an alert also records an intervention."""

    # There is no default, because a generated client would send it with every action.
    kind = SlugField(
        required=False,
        help_text=(
            f"{ABOUT_KIND} With only an `intervention_note`, it is `other`. Each request records a new "
            "intervention, so retry it only with an `Idempotency-Key`. Undoing the action keeps the intervention."
        ),
    )


class RemarkWithHelpSerializer(RemarkSerializer, OptionalHelpSerializer):
    """The body is optional. With `intervention_note` or `kind`, an intervention is recorded as well."""


class SnoozeSerializer(OptionalHelpSerializer):
    """The body is optional. With `intervention_note` or `kind`, an intervention is recorded as well."""

    duration_s = StrictIntegerField(
        min_value=1, max_value=86_400, default=600, help_text="How long to snooze, in seconds, up to a day."
    )


class Alerts(UsabilityEndpoint):
    """The alerts of the caller's classrooms."""

    scopes = {"GET": TEACHERS}

    @describes(
        tag=TAG,
        summary="List alerts",
        about="Returns a page of the alerts of your classes, newest first by default.",
        answers={200: page_of(AlertSerializer)},
        parameters=list_parameters(AlertFilter, ORDERINGS),
        operation_id="list_alerts",
    )
    def get(self, request: Request) -> Response:
        """Return a page of alerts, newest first by default."""
        rows = filtered(AlertFilter, request.query_params, access.visible_alerts(self.caller))
        found = page(request, rows.prefetch_related("interventions"), orderings=ORDERINGS)
        self.looked_at("list_alerts", *(alert.student_id for alert in found.rows if alert.student_id))
        return Response(found.as_json(AlertSerializer(found.rows, many=True).data))


class Alert(UsabilityEndpoint):
    """A single alert."""

    scopes = {"GET": TEACHERS}

    @describes(
        tag=TAG,
        summary="Retrieve an alert",
        about="Returns an alert with its interventions.",
        answers={200: AlertSerializer},
        errors={404: NOT_FOUND},
        operation_id="get_alert",
    )
    def get(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Return the alert with its interventions."""
        self.only()
        alert = access.get_alert(self.caller, alert_id)
        if alert.student_id:
            self.looked_at("view_alert", alert.student_id)
        return Response(AlertSerializer(alert).data)


class AlertStep(UsabilityEndpoint):
    """The base for a teacher's actions on an alert. `remark` is the serializer of the request body."""

    scopes = {"POST": TEACHERS}
    remark: ClassVar[type[serializers.Serializer]] = RemarkWithHelpSerializer

    def apply_step(self, step: Callable[..., Any], alert_id: uuid.UUID) -> Response:
        """Call the service `step` with the validated body, and respond with the updated alert."""
        self.only()
        given = self.body(self.remark)
        kind, note = given.pop("kind", ""), given.pop("intervention_note", "")
        with transaction.atomic():
            if kind or note:
                services.record_intervention(alert_id, who=self.caller, kind=kind or DEFAULT_KIND, note=note)
            alert = step(alert_id, who=self.caller, **given)
        return Response(AlertSerializer(alert).data)


def _describes_step(
    summary: str,
    name: str,
    request: Any = RemarkWithHelpSerializer,
    *,
    about: str,
    conflict: str = ALREADY_CLOSED,
) -> Any:
    return describes(
        tag=TAG,
        summary=summary,
        about=about,
        request=request,
        answers={200: AlertSerializer},
        errors={404: NOT_FOUND, 409: conflict},
        operation_id=name,
    )


class AcknowledgeAlert(AlertStep):
    """The action that marks an alert as seen."""

    @_describes_step(
        "Acknowledge an alert",
        "acknowledge_alert",
        about=(
            "Records that a teacher has seen the alert and its frustration event. The alert stays "
            "open. Only the first acknowledgement is kept, so it is safe to repeat, unless it records "
            "an intervention."
        ),
    )
    def post(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Acknowledge the alert and return it."""
        return self.apply_step(services.acknowledge_alert, alert_id)


class ResolveAlert(AlertStep):
    """The action that closes an alert as dealt with."""

    @_describes_step(
        "Resolve an alert",
        "resolve_alert",
        about=(
            "Closes the alert as dealt with. This does not end the pupil's episode. To say what help "
            "was given, send `kind` or `intervention_note`."
        ),
    )
    def post(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Resolve the alert and return it."""
        return self.apply_step(services.resolve_alert, alert_id)


class DismissAlert(AlertStep):
    """The action that closes an alert as not a problem."""

    remark = RemarkSerializer

    @_describes_step(
        "Dismiss an alert",
        "dismiss_alert",
        RemarkSerializer,
        about=(
            "Closes the alert as not a problem, and labels it so for back-tests. This does not end "
            "the pupil's episode."
        ),
    )
    def post(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Dismiss the alert and return it."""
        return self.apply_step(services.dismiss_alert, alert_id)


class OnMyWay(AlertStep):
    """The action that says a teacher is on the way to the student."""

    remark = EmptySerializer

    @_describes_step(
        "Mark an alert as being helped",
        "help_alert",
        EmptySerializer,
        about=(
            "Records that you are on your way to the pupil. The alert becomes `helping`, which "
            "co-teachers see, and a help request becomes `coming`. The first teacher to do this stays "
            "the helper. If you repeat it after the alert has ended by itself, you get 200 with the closed alert."
        ),
    )
    def post(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Mark the alert as being helped and return it."""
        return self.apply_step(services.on_my_way, alert_id)


class UndoAlert(AlertStep):
    """The action that reverses the caller's last step on an alert."""

    remark = EmptySerializer

    @_describes_step(
        "Undo an action on an alert",
        "undo_alert",
        EmptySerializer,
        about=(
            "Reverses your last action on the alert, within ten seconds of it. After that, it can "
            "still withdraw your `on-my-way`, until you record an intervention or someone closes the "
            "alert.\n\n"
            "Recording an intervention is not such an action: it stays, and the action before it is "
            "reversed. Each request goes one action further back, so retry it only with an "
            "`Idempotency-Key`."
        ),
        conflict=(
            "`conflict`: you have no action to undo, it is too old, or someone else has acted since. "
            "Retrieve the alert to see its state."
        ),
    )
    def post(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Undo the step and return the alert."""
        return self.apply_step(services.undo, alert_id)


class SnoozeAlert(AlertStep):
    """The action that suspends interruptions about an alert's student."""

    remark = SnoozeSerializer

    @_describes_step(
        "Snooze an alert",
        "snooze_alert",
        SnoozeSerializer,
        about=(
            "Stops alerts about this pupil from interrupting in this class for `duration_s`. Help "
            "requests and critical alerts still interrupt, and the alert stays open."
        ),
    )
    def post(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Snooze the alert and return it."""
        return self.apply_step(_snooze, alert_id)


def _snooze(alert_id: uuid.UUID, *, who: Any, duration_s: int) -> TeacherDashboardAlert:
    return services.snooze_alert(alert_id, who=who, minutes=duration_s / 60)


class Interventions(UsabilityEndpoint):
    """The interventions recorded for an alert."""

    scopes = {"GET": TEACHERS, "POST": TEACHERS}

    @describes(
        tag=TAG,
        summary="List an alert's interventions",
        about="Returns a page of the help recorded for an alert, newest first.",
        answers={200: page_of(InterventionSerializer)},
        parameters=page_parameters(INTERVENTION_ORDERINGS),
        errors={404: NOT_FOUND},
        operation_id="list_interventions",
    )
    def get(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Return a page of interventions, newest first, each with its effect once that is measured."""
        self.only("limit", "cursor", "ordering")
        alert = access.get_alert(self.caller, alert_id)
        if alert.student_id:
            self.looked_at("list_interventions", alert.student_id)
        rows = access.visible_interventions(self.caller).filter(alert=alert)
        found = page(request, rows, orderings=INTERVENTION_ORDERINGS)
        return Response(found.as_json(InterventionSerializer(found.rows, many=True).data))

    @describes(
        tag=TAG,
        summary="Record an intervention",
        about=(
            "Records help that a teacher gave for an alert, whether it is open or closed. The alert's "
            "state does not change, so resolve it separately. The intervention gets its `effect` "
            "about ten and a half minutes later."
        ),
        request=NewInterventionSerializer,
        answers={201: InterventionSerializer},
        errors={404: NOT_FOUND},
        operation_id="record_intervention",
    )
    def post(self, request: Request, alert_id: uuid.UUID) -> Response:
        """Record an intervention and return it with 201."""
        self.only()
        given = self.body(NewInterventionSerializer)
        kept = services.record_intervention(
            alert_id, who=self.caller, kind=given["kind"], note=given["intervention_note"]
        )
        return Response(InterventionSerializer(kept).data, status=201)
