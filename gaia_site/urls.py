"""The root URLconf, which includes the URLs of each part."""

from django.conf import settings
from django.contrib import admin
from django.urls import include, path, re_path
from django.views.generic import RedirectView

from coordination.api import agent, events
from gaia_site import health
from gaia_site.account import sign_in
from gaia_site.admin_site import needs_now

admin.autodiscover()

urlpatterns = [
    re_path(r"^healthz/?$", health.healthz),
    re_path(r"^readyz/?$", health.readyz),
    re_path(r"^metrics/?$", health.metrics),
    path("admin/needs-now/", admin.site.admin_view(needs_now.fragment), name="needs-now"),
    path("admin/login/", sign_in.AdminSignIn.as_view()),
    # Django's own page would let anyone at an unattended browser guess the old password without limit.
    path("admin/password_change/", RedirectView.as_view(pattern_name="account:password")),
    path("admin/", admin.site.urls),
    path("account/", include("gaia_site.account.urls")),
    path("agent/gaia_agent.py", agent.download, name="agent-download"),
    re_path(r"^mcp/?$", agent.only_post),
    re_path(r"^ws/coordination/?$", events.Events.as_view(schema=None)),
    path("api/", include("gaia_site.api.urls")),
]
if settings.GAIA.xapi_lrs_enabled:
    urlpatterns.append(path("xapi/", include("usability.xapi.urls")))
if settings.GAIA.teacher_dashboard_enabled:
    urlpatterns.append(path("", include("usability.portal.urls")))

# Errors outside a view: problems under /api/, pages elsewhere.
handler400 = "gaia_site.problems.bad_request"
handler403 = "gaia_site.problems.permission_denied"
handler404 = "gaia_site.problems.page_not_found"
handler500 = "gaia_site.problems.server_error"
