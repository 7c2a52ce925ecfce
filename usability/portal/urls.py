"""The URLs of the teacher portal."""

from django.urls import path, register_converter
from django.urls.converters import PathConverter
from django.views.generic import RedirectView

from usability.models import ID_PATTERN
from usability.portal import class_pages, views

app_name = "portal"


class PupilIdConverter(PathConverter):
    """Matches only valid student ids, so that anything else is a 404 without a database query."""

    regex = ID_PATTERN.removeprefix("^").removesuffix(r"\Z")


register_converter(PupilIdConverter, "pupil")

urlpatterns = [
    path("", views.classes, name="classes"),
    path("sign-in/", views.SignIn.as_view(), name="sign-in"),
    path("sign-out/", views.SignOut.as_view(), name="sign-out"),
    path("theme/", views.theme, name="theme"),
    path("classes/<uuid:classroom_id>/", views.live, name="live"),
    path("classes/<uuid:classroom_id>/fragment/", views.live_fragment, name="live-fragment"),
    path("classes/<uuid:classroom_id>/trends/", class_pages.trends, name="trends"),
    path("classes/<uuid:classroom_id>/signals.csv", class_pages.signals_csv, name="signals-csv"),
    path("classes/<uuid:classroom_id>/settings/", class_pages.settings, name="settings"),
    path("classes/<uuid:classroom_id>/settings/budget/", class_pages.budget_preview, name="budget-preview"),
    path("classes/<uuid:classroom_id>/lesson/", class_pages.lesson, name="lesson"),
    path("classes/<uuid:classroom_id>/pause/", class_pages.pause, name="pause"),
    path("classes/<uuid:classroom_id>/alerts/<uuid:alert_id>/<slug:verb>/", views.act, name="act"),
    path("classes/<uuid:classroom_id>/students/<pupil:student_id>/", views.student, name="student"),
    path("classes/<uuid:classroom_id>/helped/<pupil:student_id>/", views.helped, name="helped"),
    path(
        "classes/<uuid:classroom_id>/fragment/<pupil:student_id>/",
        views.student_fragment,
        name="student-fragment",
    ),
    # Redirects for URLs that somebody has shortened by hand.
    path("classes/", RedirectView.as_view(pattern_name="portal:classes")),
    path("classes/<uuid:classroom_id>/students/", RedirectView.as_view(pattern_name="portal:live")),
]
