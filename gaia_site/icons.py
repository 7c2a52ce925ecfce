"""Icons from the SVG sprite that all pages share."""

from functools import cache

from django.templatetags.static import static
from django.utils.html import format_html
from django.utils.safestring import SafeString


@cache
def icon(name: str) -> SafeString:
    """Return the markup for an icon. It is hidden from screen readers, because a label always accompanies it."""
    return format_html(
        '<svg class="icon" aria-hidden="true"><use href="{}#i-{}"/></svg>', static("look/icons.svg"), name
    )
