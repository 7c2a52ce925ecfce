"""The decorator for portal views, which requires a login and turns domain errors into responses."""

from collections.abc import Callable
from functools import wraps
from urllib.parse import urlsplit

from django.contrib.auth.decorators import login_required
from django.contrib.auth.views import redirect_to_login
from django.http import Http404, HttpRequest, HttpResponse
from django.shortcuts import render
from django.utils import timezone
from django.views.decorators.cache import never_cache

from gaia_site.problems import LOAD_ANEW
from usability import access
from usability.errors import NotFound, UsabilityError
from usability.policies import zone_of

type View = Callable[..., HttpResponse]


def teacher_page(view: View) -> View:
    """Require a login, forbid caching, activate the school's time zone, and translate domain errors.

    A view that takes `classroom_id` gets the class as `request.classroom` and runs in its school's time zone.
    Other views run in the time zone of the teacher's first current class.

    `NotFound` becomes the 404 page. Any other `UsabilityError` keeps its status and carries its message in
    the `X-Toast` header, so that the live page can show it as a toast. An htmx request that hits `NotFound`
    or an expired login makes the browser reload the page, which then shows the reason.
    """

    @wraps(view)
    def guarded(request: HttpRequest, *args: object, **kwargs: object) -> HttpResponse:
        try:
            if "classroom_id" in kwargs:
                request.classroom = access.get_classroom(request.user, kwargs["classroom_id"])
                zone = request.classroom.school.time_zone
            else:
                zone = _first_zone(request)
            with timezone.override(zone_of(zone)):
                return view(request, *args, **kwargs)
        except NotFound as refusal:
            if request.htmx:
                return HttpResponse(status=404, headers=LOAD_ANEW)
            raise Http404(refusal.detail) from refusal
        except UsabilityError as refusal:
            response = render(request, "portal/refused.html", {"refusal": refusal}, status=refusal.status)
            response["X-Toast"] = refusal.detail.encode("ascii", "replace").decode()
            return response

    @wraps(view)
    def signed_in(request: HttpRequest, *args: object, **kwargs: object) -> HttpResponse:
        # htmx would follow the redirect and swap the sign-in page into the current page.
        if request.htmx and not request.user.is_authenticated:
            return HttpResponse(status=401, headers=LOAD_ANEW)
        # The POST is not repeated after signing in, and its URL has no page to show. Return to the page that
        # it came from instead.
        if request.method == "POST" and not request.user.is_authenticated:
            return redirect_to_login(_referring_path(request))
        return login_required(guarded)(request, *args, **kwargs)

    return never_cache(signed_in)


def _referring_path(request: HttpRequest) -> str:
    try:
        return urlsplit(request.headers.get("Referer", "")).path or "/"
    except ValueError:
        return "/"


def _first_zone(request: HttpRequest) -> str:
    classrooms = access.visible_classrooms(request.user).order_by("is_archived", "name", "id")
    return classrooms.values_list("school__time_zone", flat=True).first() or "UTC"
