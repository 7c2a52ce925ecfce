"""The one way into a portal page: a signed-in teacher; domain errors become what a person can read."""

from __future__ import annotations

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

View = Callable[..., HttpResponse]


def teacher_page(view: View) -> View:
    """Require a login, forbid caching, and translate refusals.

    A page of one class has it as `request.classroom`, and its school's time; others have that of the teacher's first.
    What is absent or somebody else's is the 404 page; any other refusal is a toast with the refusal's status,
    so that the live page can show it where the teacher tapped. A tap on a page that is no longer the teacher's,
    or after the login is over, makes the browser load the page anew, which says why.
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
            answer = render(request, "portal/refused.html", {"refusal": refusal}, status=refusal.status)
            answer["X-Toast"] = refusal.detail.encode("ascii", "replace").decode()
            return answer

    @wraps(view)
    def signed_in(request: HttpRequest, *args: object, **kwargs: object) -> HttpResponse:
        # htmx would follow the way to the sign-in page and put it where the answer belongs.
        if request.htmx and not request.user.is_authenticated:
            return HttpResponse(status=401, headers=LOAD_ANEW)
        # What was posted is not done after the sign-in, and its address shows no page: back to the one it was on.
        if request.method == "POST" and not request.user.is_authenticated:
            return redirect_to_login(urlsplit(request.headers.get("Referer", "")).path or "/")
        return login_required(guarded)(request, *args, **kwargs)

    return never_cache(signed_in)


def _first_zone(request: HttpRequest) -> str:
    classrooms = access.visible_classrooms(request.user).order_by("name", "id")
    return classrooms.values_list("school__time_zone", flat=True).first() or "UTC"
