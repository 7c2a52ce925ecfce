"""The user admin, with actions to invite users, remove a lost second factor and lock out a stolen account."""

import hashlib
from collections.abc import Collection
from typing import Any

from django import forms
from django.conf import settings
from django.contrib import admin, messages
from django.contrib.admin.models import LogEntry
from django.contrib.admin.options import get_content_type_for_model
from django.contrib.auth.admin import UserAdmin
from django.contrib.auth.forms import UserChangeForm
from django.contrib.auth.hashers import UNUSABLE_PASSWORD_PREFIX
from django.contrib.auth.models import User
from django.db import transaction
from django.db.models import Exists, OuterRef, QuerySet, TextField
from django.db.models.functions import Cast
from django.http import HttpRequest, HttpResponse
from django.urls import reverse

from gaia_site import spreadsheets
from gaia_site.account import invitations
from gaia_site.account.factors import held, lock_out, remove_factor, still_signed_in
from gaia_site.admin_site.row_page import RowPage
from gaia_site.models import SecondFactor


class PersonForm(UserChangeForm):
    """The user form, with optimistic locking.

    Django saves every field, so a stale page could otherwise restore a revoked permission.
    """

    opened = forms.CharField(required=False, widget=forms.HiddenInput)

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        user = self.instance
        values: list[Any] = [user.username, user.first_name, user.last_name, user.email]
        values += [user.is_active, user.is_staff, user.is_superuser]
        values += [sorted(rows.values_list("pk", flat=True)) for rows in (user.groups, user.user_permissions)]
        self.initial["opened"] = hashlib.sha256(repr(values).encode()).hexdigest()

    def clean(self) -> dict[str, Any]:
        """Reject the form if the user has changed since the page was opened."""
        if self.cleaned_data.get("opened") not in ("", self.initial["opened"]):
            raise forms.ValidationError(
                "Nothing was saved: this user has changed since you opened the page. Reload it and try again."
            )
        return super().clean()


class PersonAdmin(RowPage, UserAdmin):
    """Django's user admin, plus the second factor and account actions."""

    form = PersonForm
    readonly_fields = ("last_login",)
    list_display = (*UserAdmin.list_display, "second_factor_state")
    actions = ("invite", "remove_second_factor", "lock_out")

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Require the change permission too, as Django's form does. The index would otherwise link to a 403."""
        return super().has_add_permission(request) and self.has_change_permission(request)

    def get_fieldsets(self, request: HttpRequest, obj: User | None = None) -> list[Any]:
        """Add the form's hidden `opened` field for users who may save."""
        (title, first), *others = super().get_fieldsets(request, obj)
        hidden = ["opened"] if obj and self.has_change_permission(request, obj) else []
        return [(title, {**first, "fields": [*first["fields"], *hidden]}), *others]

    def get_queryset(self, request: HttpRequest) -> QuerySet[User]:
        """Annotate each user with whether they have a second factor."""
        factor = SecondFactor.objects.filter(user=OuterRef("pk"))
        return super().get_queryset(request).annotate(has_factor=Exists(factor))

    def get_object(self, request: HttpRequest, object_id: str, from_field: str | None = None) -> User | None:
        """Lock the user's row on POST. Django saves the whole row, which could restore an old password or *Active*."""
        user = super().get_object(request, object_id, from_field)
        if user is not None and request.method == "POST":
            with still_signed_in(request) if user == request.user else held(user):
                return super().get_object(request, object_id, from_field)  # None if deleted meanwhile
        return user

    def get_deleted_objects(self, objs: Collection[User], request: HttpRequest) -> tuple[Any, ...]:
        """Protect users who have changed anything but their own account. Django would delete that history with them."""
        *deleted, forbidden, protected = super().get_deleted_objects(objs, request)
        authors = (
            LogEntry.objects.filter(user__in=list(objs))
            .exclude(content_type=get_content_type_for_model(User), object_id=Cast("user", TextField()))
            .order_by("user__username")
            .values_list("user__username", flat=True)
            .distinct()
        )
        protected += [f"The history of changes by {name}" for name in authors]
        if request.user in objs:  # the record of this very deletion would be lost
            protected.append("Your own account. Ask another admin to delete it.")
        if forbidden or protected:
            self.message_user(request, "Lock out and deactivate the account instead.", messages.WARNING)
        return *deleted, forbidden, protected

    def actions_for(self, request: HttpRequest, user: User) -> list[str]:
        """Return the actions that apply to `user`. None applies to one's own account."""
        applies = {"invite": user.is_active, "remove_second_factor": user.has_factor, "lock_out": True}
        return [action for action in self.actions if applies[action] and user != request.user]

    @transaction.atomic
    def user_change_password(self, request: HttpRequest, id: str, form_url: str = "") -> HttpResponse:  # noqa: A002
        """Run Django's password form in a transaction, like the other admin forms."""
        return super().user_change_password(request, id, form_url)

    @admin.display(description="second factor", ordering="has_factor")
    def second_factor_state(self, user: User) -> str:
        """Return "on" or "off"."""
        return "on" if user.has_factor else "off"

    @admin.action(description="Invite: create a link to set a password", permissions=["change"])
    def invite(self, request: HttpRequest, users: QuerySet[User]) -> HttpResponse | None:
        """Show one user's invitation link, or download a mail-merge CSV for several.

        Admins cannot invite themselves, which would let them change their password without the old one.
        """
        is_one = users.count() == 1
        # Bulk invitations skip staff and users with a password. Otherwise *Select all* would produce a file
        # that opens accounts in use, or that of a locked-out admin.
        plain = users.filter(
            password__startswith=UNUSABLE_PASSWORD_PREFIX, is_staff=False, is_superuser=False
        )
        wanted = users if is_one else plain
        rows = list(wanted.filter(is_active=True).exclude(pk=request.user.pk))
        if not rows:
            message = (
                "Nobody to invite. Staff and users with a password must be invited one at a time. "
                "You cannot invite yourself or an inactive user."
            )
            self.message_user(request, message, messages.WARNING)
            return None
        page = request.build_absolute_uri(reverse("account:invitation"))
        links = [f"{page}#{code}" for code in invitations.invite(rows, by=request.user)]
        if is_one:
            days = settings.PASSWORD_RESET_TIMEOUT // 86_400
            return self.page(
                request,
                "admin/gaia_site/invitation.html",
                "Invitation link",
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
        """Remove second factors after confirmation, but never one's own, which requires password and code."""
        rows = list(users.filter(has_factor=True).exclude(pk=request.user.pk))
        if not rows:
            message = (
                "No selected user has a second factor you can remove. Manage your own under Second factor."
            )
            self.message_user(request, message, messages.WARNING)
            return None
        if "confirmed" not in request.POST:
            return self._ask(request, "remove_second_factor", "Remove the second factor?", rows)
        count = sum(remove_factor(user, by=request.user) for user in rows)
        self.message_user(
            request, f"{count} second factor{'s' if count != 1 else ''} removed.", messages.SUCCESS
        )
        return None

    @admin.action(description="Lock out: for a stolen account", permissions=["change"])
    def lock_out(self, request: HttpRequest, users: QuerySet[User]) -> HttpResponse | None:
        """Lock users out after confirmation, but never oneself, who might be the last admin."""
        rows = list(users.exclude(pk=request.user.pk))
        if not rows:
            self.message_user(request, "You cannot lock yourself out. Ask another admin.", messages.WARNING)
            return None
        if "confirmed" not in request.POST:
            return self._ask(request, "lock_out", "Lock out these users?", rows)
        for user in rows:
            lock_out(user, by=request.user)
        locked = f"{len(rows)} user{'s' if len(rows) != 1 else ''}"
        self.message_user(
            request, f"{locked} locked out. They need a new password to sign in again.", messages.SUCCESS
        )
        return None

    def _ask(self, request: HttpRequest, action: str, title: str, rows: list[User]) -> HttpResponse:
        return self.question(request, f"admin/gaia_site/{action}.html", title, rows, action=action)
