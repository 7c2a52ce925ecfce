"""The `{% needs_now %}` tag, which shows what needs an operator's attention."""

from typing import Any

from django import template

from gaia_site.admin_site.needs_now import summary_context

register = template.Library()


@register.inclusion_tag("admin/_needs_now.html", takes_context=True)
def needs_now(context: dict[str, Any]) -> dict[str, Any]:
    """Render the current cluster summary and counters."""
    return summary_context(context["request"].user)
