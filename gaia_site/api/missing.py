"""The response for unknown API paths, which is the same whether or not DEBUG is on."""

from django.http import HttpRequest, HttpResponse
from django.views.decorators.csrf import csrf_exempt

from gaia_site import problems


@csrf_exempt
def nothing_here(request: HttpRequest) -> HttpResponse:
    """Return a 404 problem for any method."""
    return problems.response(problems.nothing_here(), request.path)
