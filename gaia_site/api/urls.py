"""The URLs under /api/: version 1, the schema and the reference page."""

from django.urls import include, path, re_path

from gaia_site.api.docs import DocumentationView, SchemaView
from gaia_site.api.missing import nothing_here

urlpatterns = [
    path("v1/", include("coordination.api.urls")),
    path("v1/", include("usability.api.urls")),
    re_path(r"^schema/?$", SchemaView.as_view(), name="schema"),
    re_path(r"^docs/?$", DocumentationView.as_view(), name="api-docs"),
    re_path(r"^.*$", nothing_here),
]
