"""Inline forms whose autocomplete fields cost one query in total, instead of one per row.

Django's autocomplete widget looks up its selected object separately for every row. Here the inline loads them
all with `select_related`, and each form hands its object to the widget.
"""

from typing import Any

from django import forms
from django.contrib import admin
from django.contrib.admin.widgets import AutocompleteSelect
from django.db.models import ForeignKey, Model, QuerySet
from django.http import HttpRequest

from gaia_site.admin_site.site import can_hold


def save_changed(obj: Model, form: forms.ModelForm, *, change: bool) -> None:
    """Save a new row, or only the columns of an existing row that the form changed.

    Raise `ObjectNotUpdated` if the row has been deleted in the meantime, instead of recreating it.
    """
    obj.save(update_fields=[*form.changed_data, "updated_at"] if change else None)


class ChosenSelect(AutocompleteSelect):
    """An autocomplete widget that can be given its selected object as `chosen`, to save a query."""

    chosen: Model | None = None

    def optgroups(self, name: str, value: list[str], attr: dict[str, Any] | None = None) -> list[Any]:
        """Return the selected option, without a query if it is `chosen`."""
        key = self.choices.field.prepare_value(self.chosen) if self.chosen else None
        if not self.is_required or value != [str(key)]:
            # An invalid value is rendered again with its error, and Django's lookup would raise on it.
            keys = [one for one in value if can_hold(self.field.target_field, str(one))]
            return super().optgroups(name, keys, attr)
        label = self.choices.field.label_from_instance(self.chosen)
        return [(None, [self.create_option(name, key, label, selected=True, index=0)], 0)]


class ChosenForm(forms.ModelForm):
    """An inline row's form, which gives each `ChosenSelect` the related object that is already loaded."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.instance._state.adding:
            return
        for name, field in self.fields.items():
            select = getattr(field.widget, "widget", None)  # unwrap Django's RelatedFieldWidgetWrapper
            if isinstance(select, ChosenSelect):
                select.chosen = getattr(self.instance, name)
            # Detect changes against the page as loaded, not the current row.
            field.show_hidden_initial = True


class NamedFormSet(forms.BaseInlineFormSet):
    """An inline formset that labels its fields, since screen readers do not use column headings as labels."""

    def add_fields(self, form: forms.ModelForm, index: int | None) -> None:
        """Give each field its column's name as `aria-label`."""
        super().add_fields(form, index)
        for bound in form:
            bound.field.widget.attrs["aria-label"] = bound.label

    def clean(self) -> None:
        """Report a row that no longer exists. Django puts that error on the hidden id, where nobody sees it."""
        if any("id" in form.errors and not form.cleaned_data.get("DELETE") for form in self.initial_forms):
            raise forms.ValidationError(
                "One of these rows has been removed in the meantime. Open the page again and repeat your changes."
            )
        super().clean()

    def save_existing(self, form: forms.ModelForm, obj: Model, commit: bool = True) -> Model:  # noqa: FBT001, FBT002
        """Save only the changed columns, as for the parent row."""
        save_changed(obj, form, change=True)
        return obj


class ChosenInline(admin.TabularInline):
    """An inline whose `autocomplete_fields` cost one query, however many rows there are."""

    form = ChosenForm
    formset = NamedFormSet
    extra = 0

    def get_queryset(self, request: HttpRequest) -> QuerySet:
        """Load the objects of `autocomplete_fields` in the same query."""
        return super().get_queryset(request).select_related(*self.autocomplete_fields)

    def formfield_for_foreignkey(
        self, db_field: ForeignKey, request: HttpRequest, **kwargs: Any
    ) -> forms.ModelChoiceField:
        """Use `ChosenSelect` for the autocomplete fields."""
        if db_field.name in self.autocomplete_fields:
            kwargs["widget"] = ChosenSelect(db_field, self.admin_site)
        return super().formfield_for_foreignkey(db_field, request, **kwargs)
