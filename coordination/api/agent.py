"""Two small views for agents: the download of the single-file client, and the fallback for `/mcp`."""

from pathlib import Path

from django.http import FileResponse, HttpRequest, HttpResponseNotAllowed
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_safe

import coordination

CLIENT = Path(coordination.__file__).parent / "agent" / "gaia_agent.py"


@require_safe
def download(request: HttpRequest) -> FileResponse:
    """Serve `gaia_agent.py`. It contains no secrets, so no authentication is needed."""
    return FileResponse(CLIENT.open("rb"), content_type="text/x-python; charset=utf-8", filename=CLIENT.name)


@csrf_exempt
def only_post(request: HttpRequest) -> HttpResponseNotAllowed:
    """Return 405 for requests to `/mcp` other than POST, which `hot.mcp` handles.

    The server offers no event stream and keeps no MCP sessions. A client that tries to open the one or end
    the other carries on after this response.
    """
    return HttpResponseNotAllowed(["POST"])
