"""People in the admin: invitations, the way out for one who has lost their second factor, and for a stolen account."""

from __future__ import annotations

import hashlib
from typing import Any

from django import forms
from django.conf import settings
from django.contrib import admin, messages
from django.contrib.auth.admin import UserAdmin
from django.contrib.auth.forms import UserChangeForm
from django.contrib.auth.hashers import UNUSABLE_PASSWORD_PREFIX
from django.contrib.auth.models import User
from django.db import transaction
from django.db.models import Exists, OuterRef, QuerySet
from django.http import HttpRequest, HttpResponse
from django.urls import reverse

from gaia_site import spreadsheets
from gaia_site.account import invitations
from gaia_site.account.factors import held, lock_out, remove_factor, still_signed_in
from gaia_site.models import SecondFactor
from gaia_site.row_page import RowPage


class PersonForm(UserChangeForm):
    """Django writes all that the page showed: one that was opened before would give back a right that was taken."""

    opened = forms.CharField(required=False, widget=forms.HiddenInput)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        user = self.instance
        shown: list[Any] = [user.username, user.first_name, user.last_name, user.email]
        shown += [user.is_active, user.is_staff, user.is_superuser]
        shown += [sorted(rows.values_list("pk", flat=True)) for rows in (user.groups, user.user_permissions)]
        self.initial["opened"] = hashlib.sha256(repr(shown).encode()).hexdigest()

    def clean(self) -> dict[str, Any]:
        """The person is still as the page showed them."""
        if self.cleaned_data.get("opened") not in ("", self.initial["opened"]):
            raise forms.ValidationError(
                "Nothing was saved: this person has been changed since. Open the page anew."
            )
        return super().clean()


class PersonAdmin(RowPage, UserAdmin):
    """Django's own, with the second factor."""

    form = PersonForm
    readonly_fields = ("last_login",)
    list_display = (*UserAdmin.list_display, "second_factor_state")
    actions = ("invite", "remove_second_factor", "lock_out")

    def get_fieldsets(self, request: HttpRequest, obj: User | None = None) -> list[Any]:
        """With the form's hidden field, for those who may save."""
        (title, first), *others = super().get_fieldsets(request, obj)
        hidden = ["opened"] if obj and self.has_change_permission(request, obj) else []
        return [(title, {**first, "fields": [*first["fields"], *hidden]}), *others]

    def get_queryset(self, request: HttpRequest) -> QuerySet[User]:
        """Each with whether they have one."""
        theirs = SecondFactor.objects.filter(user=OuterRef("pk"))
        return super().get_queryset(request).annotate(has_factor=Exists(theirs))

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> User | None:
        """Held until it is saved: Django writes the whole row, and would bring back a password or *Active*."""
        user = super().get_object(request, object_id, from_field)
        if user is not None and request.method == "POST":
            with still_signed_in(request) if user == request.user else held(user):
                return super().get_object(request, object_id, from_field)  # None: deleted meanwhile
        return user

    def actions_for(self, request: HttpRequest, user: User) -> list[str]:
        """None of them is for oneself."""
        fits = {"invite": user.is_active, "remove_second_factor": user.has_factor, "lock_out": True}
        return [action for action in self.actions if fits[action] and user != request.user]

    @transaction.atomic
    def user_change_password(self, request: HttpRequest, id: str, form_url: str = "") -> HttpResponse:  # noqa: A002
        """In one transaction, as the other forms are."""
        return super().user_change_password(request, id, form_url)

    @admin.display(description="second factor", ordering="has_factor")
    def second_factor_state(self, user: User) -> str:
        """In a word."""
        return "on" if user.has_factor else "off"

    @admin.action(description="Invite: links with which they choose a password", permissions=["change"])
    def invite(self, request: HttpRequest, users: QuerySet[User]) -> HttpResponse | None:
        """A page for one, a table for a mail merge for several. Never oneself, who would need no old password."""
        is_one = users.count() == 1
        # After *Select all* no file lies about that opens the accounts in use, or that of an admin who was locked out.
        plain = users.filter(
            password__startswith=UNUSABLE_PASSWORD_PREFIX, is_staff=False, is_superuser=False
        )
        wanted = users if is_one else plain
        rows = list(wanted.filter(is_active=True).exclude(pk=request.user.pk))
        if not rows:
            words = "Nobody to invite: staff and who has a password are invited alone, who is not active never, nor are you."
            self.message_user(request, words, messages.WARNING)
            return None
        page = request.build_absolute_uri(reverse("account:invitation"))
        links = [f"{page}#{code}" for code in invitations.invite(rows, by=request.user)]
        if is_one:
            days = settings.PASSWORD_RESET_TIMEOUT // 86_400
            return self.page(
                request,
                "admin/gaia_site/invitation.html",
                "The invitation",
                invited=rows[0],
                link=links[0],
                days=days,
            )
        lines = (
            (user.username, user.first_name, user.last_name, user.email, link)
            for user, link in zip(rows, links, strict=True)
        )
        return spreadsheets.download(
            "invitations", ("username", "first_name", "last_name", "email", "link"), lines
        )

    @admin.action(description="Remove the second factor: for a lost device", permissions=["change"])
    def remove_second_factor(self, request: HttpRequest, users: QuerySet[User]) -> HttpResponse | None:
        """Asks first. Never one's own, which would go without password and code."""
        rows = list(users.filter(has_factor=True).exclude(pk=request.user.pk))
        if not rows:
            words = "None of these has a second factor that you can remove. Your own is under Second factor."
            self.message_user(request, words, messages.WARNING)
            return None
        if "confirmed" not in request.POST:
            return self._ask(request, "remove_second_factor", "Remove the second factor?", rows)
        count = sum(remove_factor(user, by=request.user) for user in rows)
        self.message_user(request, f"{count} second factor{'s' if count != 1 else ''} removed.")
        return None

    @admin.action(description="Lock out: for a stolen account", permissions=["change"])
    def lock_out(self, request: HttpRequest, users: QuerySet[User]) -> HttpResponse | None:
        """Asks first. Never oneself, who might be the last to let anybody in."""
        rows = list(users.exclude(pk=request.user.pk))
        if not rows:
            self.message_user(request, "Another admin has to lock you out.", messages.WARNING)
            return None
        if "confirmed" not in request.POST:
            return self._ask(request, "lock_out", "Lock out?", rows)
        for user in rows:
            lock_out(user, by=request.user)
        self.message_user(request, f"{len(rows)} locked out. A new password lets them in again.")
        return None

    def _ask(self, request: HttpRequest, action: str, title: str, rows: list[User]) -> HttpResponse:
        return self.question(request, f"admin/gaia_site/{action}.html", title, rows, action=action)
