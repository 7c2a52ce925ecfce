"""A list filter by app name that labels the empty name."""

from collections.abc import Iterator
from typing import Any

from django.contrib import admin
from django.contrib.admin.views.main import ChangeList
from django.utils.translation import gettext as _


class AppFilter(admin.AllValuesFieldListFilter):
    """Filters by app name. A row with an empty name applies to every app."""

    def choices(self, changelist: ChangeList) -> Iterator[dict[str, Any]]:
        """Yield the choices, labelling the empty one so that its link has text."""
        for choice in super().choices(changelist):
            yield {**choice, "display": choice["display"] or _("every app")}
