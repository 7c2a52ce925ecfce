"""API URL patterns, which match with or without a trailing slash but appear only once in the schema."""

from typing import Any

from django.urls.converters import UUIDConverter
from django.urls.resolvers import RoutePattern, URLPattern
from rest_framework.views import APIView


class LenientRoute(RoutePattern):
    """A route that also accepts a trailing slash, and upper-case UUIDs as some languages format them."""

    def match(self, path: str) -> Any:
        """Match `path`. Lower-casing it is safe, because no route with a UUID also has a case-sensitive name."""
        has_uuid = any(isinstance(one, UUIDConverter) for one in self.converters.values())
        path = path.lower() if has_uuid else path
        if not path.endswith("/"):
            return super().match(path)
        # The second form is for a name that is only a slash, as in `locks//`.
        return super().match(path.removesuffix("/")) or super().match(path)


def address(route: str, view: type[APIView]) -> URLPattern:
    """Like `django.urls.path` for an endpoint class, with an optional trailing slash."""
    return URLPattern(LenientRoute(route, is_endpoint=True), view.as_view())
