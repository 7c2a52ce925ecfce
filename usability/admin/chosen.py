"""Rows inside a form that name another row: whom they name is read once for all of them."""

from __future__ import annotations

from typing import Any

from django import forms
from django.contrib import admin
from django.contrib.admin.widgets import AutocompleteSelect
from django.db.models import ForeignKey, Model, QuerySet
from django.http import HttpRequest

from gaia_site.admin_site import can_hold


def save_changed(obj: Model, form: forms.ModelForm, *, change: bool) -> None:
    """What was changed in the form and no other column. Raises DatabaseError where the row has gone: it is not made again."""
    obj.save(update_fields=[*form.changed_data, "updated_at"] if change else None)


class ChosenSelect(AutocompleteSelect):
    """A field to search in. Django's reads who is chosen in each row anew; this one may be told."""

    chosen: Model | None = None

    def optgroups(self, name: str, value: list[str], attr: dict[str, Any] | None = None) -> list[Any]:
        """The one that is chosen."""
        key = self.choices.field.prepare_value(self.chosen) if self.chosen else None
        if not self.is_required or value != [str(key)]:
            # What the form has refused is shown again, and Django would look for it.
            keys = [one for one in value if can_hold(self.field.target_field, str(one))]
            return super().optgroups(name, keys, attr)
        label = self.choices.field.label_from_instance(self.chosen)
        return [(None, [self.create_option(name, key, label, selected=True, index=0)], 0)]


class ChosenForm(forms.ModelForm):
    """One row, which tells its fields whom it names."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.instance._state.adding:
            return
        for name, field in self.fields.items():
            select = getattr(field.widget, "widget", None)  # within Django's links to add and to change
            if isinstance(select, ChosenSelect):
                select.chosen = getattr(self.instance, name)
            else:
                field.show_hidden_initial = True  # changed is what differs from the page, not from the row


class NamedFormSet(forms.BaseInlineFormSet):
    """Rows whose fields have names: Django gives a table headings, which no screen reader takes for labels."""

    def add_fields(self, form: forms.ModelForm, index: int | None) -> None:
        """With the name of its column in each field."""
        super().add_fields(form, index)
        for bound in form:
            bound.field.widget.attrs["aria-label"] = bound.label

    def save_existing(self, form: forms.ModelForm, obj: Model, commit: bool = True) -> Model:  # noqa: FBT001, FBT002
        """As the row that they are in."""
        save_changed(obj, form, change=True)
        return obj


class ChosenInline(admin.TabularInline):
    """Rows whose `autocomplete_fields` cost one query, however many rows there are."""

    form = ChosenForm
    formset = NamedFormSet
    extra = 0

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        """With those they name."""
        return super().get_queryset(request).select_related(*self.autocomplete_fields)

    def formfield_for_foreignkey(
        self, db_field: ForeignKey, request: HttpRequest, **kwargs: Any
    ) -> forms.ModelChoiceField:
        """The fields that can be told whom they name."""
        if db_field.name in self.autocomplete_fields:
            kwargs["widget"] = ChosenSelect(db_field, self.admin_site)
        return super().formfield_for_foreignkey(db_field, request, **kwargs)
