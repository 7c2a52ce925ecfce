"""Admin pages for schools, classes, students and teachers."""

import datetime as dt
import time
from collections.abc import AsyncIterator, Generator
from itertools import islice
from typing import Any
from zoneinfo import available_timezones

from asgiref.sync import sync_to_async
from django import forms
from django.contrib import admin, messages
from django.core.exceptions import ObjectNotUpdated
from django.db import IntegrityError, transaction
from django.db.models import Count, OuterRef, Prefetch, QuerySet, Subquery
from django.db.models.functions import Coalesce
from django.http import HttpRequest, HttpResponseRedirect, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.urls import reverse
from django.utils import timezone
from django.utils.html import format_html_join
from django.utils.safestring import SafeString

from gaia_site.admin_site.row_page import RowPage
from gaia_site.keys import principal_in_admin
from usability import services
from usability.admin.access_log import AccessLoggedAdmin
from usability.admin.chosen import ChosenForm, ChosenInline, NamedFormSet, save_changed
from usability.admin.lines import ids_in_lines
from usability.errors import NotFound
from usability.ingest.decode import LINK_RULE, can_be_linked
from usability.ingest.decode.ids import APP_NAME_LIMIT
from usability.models import (
    Classroom,
    ClassroomMetricsSnapshot,
    ClassroomTeacher,
    DetectorProfile,
    Enrollment,
    FrustrationEvent,
    HelpRequest,
    SatisfactionRating,
    School,
    Student,
    TeacherDashboardAlert,
)
from usability.policies import zone_of
from usability.selectors.signals import name_of

PUPILS_AT_ONCE = 50
ERASE_S = 20.0
LINES_A_READ = 500
CLASS_RECORDS = (
    *(TeacherDashboardAlert, ClassroomMetricsSnapshot, DetectorProfile),
    # These would stay without a class, and so become visible to their students' other teachers.
    *(FrustrationEvent, HelpRequest, SatisfactionRating),
)
"""The models whose rows keep their class from being deleted."""


class RosteredFilter(admin.SimpleListFilter):
    """Filters by roster status, to find students whom apps report about but who still need a class."""

    title = "roster"
    parameter_name = "roster"

    def lookups(self, request: HttpRequest, model_admin: Any) -> list[tuple[str, str]]:
        return [("unknown", "on no roster"), ("unassigned", "in no class"), ("assigned", "in a class")]

    def queryset(self, request: HttpRequest, queryset: QuerySet) -> QuerySet:
        if self.value() == "unknown":
            return queryset.unknown()
        if self.value() == "unassigned":
            return queryset.unassigned()
        if self.value() == "assigned":
            return queryset.exclude(pk__in=queryset.unassigned().values("pk"))
        return queryset


class SchoolForm(forms.ModelForm):
    """A school, with its time zone as a choice."""

    time_zone = forms.ChoiceField(
        initial="UTC",
        help_text="Used for the school's days, its quiet hours and the times on its teachers' pages.",
    )

    class Meta:
        model = School
        fields = ("name", "time_zone", "sourced_id")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.fields["time_zone"].choices = [
            (name, name) for name in sorted(available_timezones() | {self.instance.time_zone})
        ]


def count_subquery(rows: QuerySet, *, by: str, distinct: str = "") -> Coalesce:
    """Return an annotation that counts the `rows` whose field `by` refers to the outer row, or their `distinct` values.

    It is a subquery because joins would multiply: a year's alerts would appear once per student.
    """
    counted = (
        rows.filter(**{by: OuterRef("pk")})
        .order_by()
        .values(by)
        .annotate(n=Count(distinct or "pk", distinct=bool(distinct)))
    )
    return Coalesce(Subquery(counted.values("n")), 0)


class RosterAdmin(admin.ModelAdmin):
    """An admin that saves only the columns changed in the form.

    While a form is open, workers advance a class's alert sequence and roster imports update rows. Saving
    every column would overwrite those changes.
    """

    def get_form(self, request: HttpRequest, *args: Any, **kwargs: Any) -> type[forms.ModelForm]:
        """Detect changes against the page as it was loaded, not against the current row."""
        form = super().get_form(request, *args, **kwargs)
        for field in form.base_fields.values():
            field.show_hidden_initial = True
        return form

    def changeform_view(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponseBase:
        """Report a conflict that only the database can detect, such as a seat assigned in the meantime."""
        try:
            return super().changeform_view(request, *args, **kwargs)
        except IntegrityError, ObjectNotUpdated:
            messages.error(
                request,
                "Nothing was saved: a seat is taken, or a person has been added or removed in the meantime.",
            )
            return HttpResponseRedirect(request.get_full_path())

    def save_model(self, request: HttpRequest, obj: Any, form: forms.ModelForm, change: bool) -> None:  # noqa: FBT001
        save_changed(obj, form, change=change)


@admin.register(School)
class SchoolAdmin(RosterAdmin):
    form = SchoolForm
    list_display = ["name", "time_zone", "classes", "pupils"]
    search_fields = ["name", "sourced_id"]

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        return (
            super()
            .get_queryset(request)
            .annotate(
                class_count=count_subquery(Classroom.objects.all(), by="school"),
                pupil_count=count_subquery(
                    Enrollment.objects.current(), by="classroom__school", distinct="student"
                ),
            )
        )

    @admin.display(ordering="class_count")
    def classes(self, school: School) -> int:
        return school.class_count

    @admin.display(ordering="pupil_count")
    def pupils(self, school: School) -> int:
        return school.pupil_count


class TeacherInline(ChosenInline):
    model = ClassroomTeacher
    fields = ["user", "role"]
    autocomplete_fields = ["user"]

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        """Load the class too, which each row's label names."""
        return super().get_queryset(request).select_related("classroom")


class EnrollmentForm(ChosenForm):
    """An enrollment. It ends as soon as `ended_on` is set, whatever the date."""

    def clean_ended_on(self) -> dt.date | None:
        """Reject a date after today in the school's time zone."""
        ended_on, classroom = self.cleaned_data["ended_on"], self.fields["classroom"].parent_instance
        if ended_on and classroom.school_id:  # without a school, the class's own form is invalid anyway
            today = timezone.localdate(timezone=zone_of(classroom.school.time_zone))
            if ended_on > today:
                raise forms.ValidationError(
                    "This ends the enrollment immediately, so it cannot be a future date."
                    f" At this school, today is {today}."
                )
        return ended_on

    def validate_constraints(self) -> None:
        """Leave the constraints to the database, which checks them when the whole class is saved.

        Django compares each row with the stored ones, so it would reject a seat that another row gives up.
        """


class EnrollmentFormSet(NamedFormSet):
    """The enrollments of a class, in which a student can take the seat of one who moves or leaves."""

    def clean(self) -> None:
        """Refuse a student or a seat that occurs in two current rows, and keep what was entered."""
        super().clean()
        current = [
            form
            for form in self.forms
            if form.is_valid() and not (form.cleaned_data.get("DELETE") or form.cleaned_data.get("ended_on"))
        ]
        for name, message in (
            ("student", "This pupil is already in another row."),
            ("seat", "This seat is already taken in another row."),
        ):
            taken = set()
            # The error belongs on the row that was edited.
            for form in sorted(current, key=lambda form: name in form.changed_data):
                if (value := form.cleaned_data.get(name)) and value in taken:
                    form.add_error(name, message)
                taken.add(value)

    def save_existing_objects(self, commit: bool = True) -> list[Enrollment]:  # noqa: FBT001, FBT002
        """Free the seats that are given up first, because the database checks each row as it is saved."""
        given_up = []
        # `has_changed` is also how Django ignores a user who may only view the rows.
        changed = [form for form in self.initial_forms if form.has_changed()]
        Enrollment.objects.filter(pk__in=[form.instance.pk for form in changed]).lock()
        for form in changed:
            if "seat" in form.changed_data or form in self.deleted_forms:
                given_up.append(form.instance)
            elif form.instance.ended_on:
                save_changed(form.instance, form, change=True)
        services.free_seats(given_up)
        return super().save_existing_objects(commit)


class EnrollmentInline(ChosenInline):
    model = Enrollment
    form = EnrollmentForm
    formset = EnrollmentFormSet
    fields = ["student", "seat", "ended_on"]
    autocomplete_fields = ["student"]


class ClassroomForm(forms.ModelForm):
    """A class, with its apps entered one per line."""

    app_names = forms.CharField(
        label="Apps",
        required=False,
        widget=forms.Textarea(attrs={"rows": 3}),
        help_text="One per line, such as fractions-lab. A pupil in several classes counts in the one that uses the app.",
    )

    class Meta:
        model = Classroom
        fields = ("school", "name", "subject", "sourced_id", "app_names", "is_archived")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.initial["app_names"] = "\n".join(self.instance.app_names)

    def clean_app_names(self) -> list[str]:
        """Split the text into a list of valid app names."""
        return ids_in_lines(self.cleaned_data["app_names"], limit=APP_NAME_LIMIT)


@admin.register(Classroom)
class ClassroomAdmin(RosterAdmin):
    form = ClassroomForm
    list_display = ["name", "school", "subject", "taught_by", "pupils", "open_alerts", "is_archived"]
    list_filter = ["is_archived", "school"]
    list_select_related = ["school"]
    search_fields = ["name", "subject", "sourced_id"]
    # Teachers set these fields, and saving a form that was opened earlier would undo their change.
    readonly_fields = ["paused_until", "lesson_begun_at", "lesson_ends_at"]
    inlines = [TeacherInline, EnrollmentInline]

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        return (
            super()
            .get_queryset(request)
            .annotate(
                pupil_count=count_subquery(Enrollment.objects.current(), by="classroom"),
                open_count=count_subquery(
                    TeacherDashboardAlert.objects.filter(closed_at=None), by="classroom"
                ),
            )
            .prefetch_related("teachers__user")
        )

    def response_action(
        self, request: HttpRequest, queryset: QuerySet, **kwargs: Any
    ) -> HttpResponseBase | None:
        """Delete the selected classes in one transaction, as Django does for a single class."""
        with transaction.atomic():
            return super().response_action(request, queryset, **kwargs)

    def get_deleted_objects(self, objs: Any, request: HttpRequest) -> tuple[Any, Any, set[str], list[str]]:
        """Present undeletable related rows, such as alerts, as protected.

        Nobody may delete them by hand. Django would load them all, and then send the admin looking for a
        permission.
        """
        if request.POST.get("post"):
            # The deletion is confirmed, and no row may be added after this check. Django would lock a class
            # only after its rows, whereas teachers and workers lock the class first.
            classrooms = Classroom.objects.filter(pk__in=[one.pk for one in objs])
            list(classrooms.select_for_update().order_by("pk").values("pk"))
        kept = sorted(
            str(model._meta.verbose_name)
            for model in CLASS_RECORDS
            if model.objects.filter(classroom__in=list(objs)).exists()
        )
        if kept:
            return [], {}, set(), [f"The class's records ({', '.join(kept)}). Set “Is archived” instead."]
        return super().get_deleted_objects(objs, request)

    @admin.display(description="taught by")
    def taught_by(self, classroom: Classroom) -> str:
        return ", ".join(name_of(teacher.user) for teacher in classroom.teachers.all()) or "nobody"

    @admin.display(ordering="pupil_count")
    def pupils(self, classroom: Classroom) -> int:
        return classroom.pupil_count

    @admin.display(ordering="open_count")
    def open_alerts(self, classroom: Classroom) -> int:
        return classroom.open_count


class StudentForm(forms.ModelForm):
    """A student, whose id must be usable in the URL of their page."""

    def clean_student_id(self) -> str:
        """Reject an id that cannot be linked to, as the roster import does."""
        if not can_be_linked(student_id := self.cleaned_data["student_id"]):
            raise forms.ValidationError(LINK_RULE)
        return student_id

    def clean_sourced_id(self) -> str | None:
        """Reject another student's id. For a partial index, Django's own message names only the constraint."""
        sourced_id = self.cleaned_data["sourced_id"]
        if sourced_id and Student.objects.filter(sourced_id=sourced_id).exclude(pk=self.instance.pk).exists():
            raise forms.ValidationError("Another pupil has this id.")
        return sourced_id


@admin.register(Student)
class StudentAdmin(AccessLoggedAdmin, RowPage, RosterAdmin):
    look = "view_student"
    form = StudentForm
    list_display = ["student_id", "display_name", "school", "classes", "first_seen_app", "created_at"]
    list_filter = [RosteredFilter, "school"]
    list_select_related = ["school"]
    search_fields = ["student_id", "display_name", "sourced_id"]
    list_per_page = 50
    actions = ["export_data", "erase_data"]

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        places = Enrollment.objects.current().select_related("classroom").order_by("classroom__name")
        return super().get_queryset(request).prefetch_related(Prefetch("enrollments", places, "places"))

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> list[str]:
        """Make the pseudonym read-only once saved, because all of the student's data is keyed by it."""
        return ["student_id", "classes"] if obj else []

    @admin.display(description="classes")
    def classes(self, pupil: Student) -> SafeString | str:
        """Link to each of the student's classes, whose pages are where enrollments are edited."""
        pages = [
            (reverse("admin:usability_classroom_change", args=[place.classroom_id]), place.classroom.name)
            for place in pupil.places
        ]
        return format_html_join(", ", '<a href="{}">{}</a>', pages) or "none"

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Forbid deleting the row alone, which would leave the student's metrics behind. Use `erase_data`."""
        return False

    def has_erase_permission(self, request: HttpRequest) -> bool:
        """Return whether the user may export or erase a student's data."""
        return request.user.has_perm("usability.delete_student")

    @admin.action(description="Export all data (JSON lines)", permissions=["erase"])
    def export_data(self, request: HttpRequest, queryset: QuerySet[Student]) -> HttpResponseBase | None:
        """Download all data of one student. A file never covers several, because it is handed to that student."""
        pupils = list(queryset[:2])
        if len(pupils) != 1:
            messages.error(request, "Select one pupil at a time. Each export covers a single pupil.")
            return None
        student_id = pupils[0].student_id
        return StreamingHttpResponse(
            _stream_in_batches(services.export_pupil(student_id, who=principal_in_admin(request.user))),
            content_type="application/jsonl",
            headers={
                "Content-Disposition": f'attachment; filename="{services.export_name(student_id)}"',
                "Cache-Control": "no-store",
            },
        )

    @admin.action(description="Erase all data…", permissions=["erase"])
    def erase_data(self, request: HttpRequest, queryset: QuerySet[Student]) -> HttpResponseBase | None:
        """Ask for confirmation, then erase for up to `ERASE_S`. Repeating the action continues where it stopped."""
        pupils = list(queryset[:PUPILS_AT_ONCE])
        if "confirmed" not in request.POST:
            if (chosen := queryset.count()) > len(pupils):
                messages.warning(
                    request,
                    f"These are the first {len(pupils)} of {chosen} selected. Repeat the action for the rest.",
                )
            title = "Erase all data of " + ("1 pupil" if len(pupils) == 1 else f"{len(pupils)} pupils")
            self.log_look(request, [pupil.student_id for pupil in pupils])
            return self.question(request, "admin/usability/erase.html", title, pupils)
        ends_s = time.monotonic() + ERASE_S
        for number, pupil in enumerate(pupils):
            try:
                steps = services.erase_pupil(pupil.student_id, who=principal_in_admin(request.user))
            except NotFound:  # another request has erased this student since the list was read
                continue
            for _ in steps:
                if time.monotonic() > ends_s:
                    messages.warning(
                        request,
                        f"{number} of {len(pupils)} erased. Run the action again on the others to continue.",
                    )
                    return None
        messages.success(request, f"{len(pupils)} of {len(pupils)} erased.")
        return None


async def _stream_in_batches(lines: Generator[bytes]) -> AsyncIterator[bytes]:
    """Stream `lines` in batches, reading them in the request's own thread.

    Under ASGI, Django would read a synchronous iterator to its end before sending anything.
    """
    take = sync_to_async(lambda: b"".join(islice(lines, LINES_A_READ)))
    try:
        while chunk := await take():
            yield chunk
    finally:
        await sync_to_async(lines.close)()
