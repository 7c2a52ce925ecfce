"""The two sign-in pages, the teachers' and the admin's, and those who try passwords there.

Ten wrong passwords for a name from one address shut it there for a while (django-axes). One counts as wrong once it is
hashed: whoever sent a thousand at once had all of them tried before that. So each waits until the one before it has
been judged. And a school has one address, or a proxy has it for all: a pupil would shut a teacher out. So a browser in
which somebody has signed in before is a place of its own for that name, until the password is another: it may be
a thief's.

To hash keeps a core, also once the sender has hung up. So only some from browsers that are not known wait for it at a
time, and they leave a core to the others.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import threading
from datetime import timedelta
from ipaddress import IPv6Address, IPv6Network
from typing import Any
from weakref import WeakValueDictionary

from axes.models import AccessAttempt
from django.contrib import admin
from django.contrib.admin.forms import AdminAuthenticationForm
from django.contrib.auth.forms import AuthenticationForm
from django.contrib.auth.models import User
from django.contrib.auth.views import LoginView, redirect_to_login
from django.core.exceptions import ValidationError
from django.db.models.signals import pre_save
from django.dispatch import receiver
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.shortcuts import redirect
from django.utils.translation import gettext as _

from gaia_site.account import halfway
from gaia_site.background import hand_back_connection
from gaia_site.problems import LOAD_ANEW

BROWSER_COOKIE = "known-browser"
KNOWN_FOR = timedelta(days=365)
STRANGERS_MOST = 50

_guard = threading.Lock()
_turns: WeakValueDictionary[tuple[str, str], threading.Lock] = WeakValueDictionary()
_strangers = threading.BoundedSemaphore(STRANGERS_MOST)
_strangers_cores = threading.BoundedSemaphore(max(1, (os.cpu_count() or 1) - 1))


def remember_browser(answer: HttpResponse, request: HttpRequest, user: User) -> None:
    """Let the browser show at the next sign-in that they have signed in there, with the password they have now."""
    answer.set_signed_cookie(
        BROWSER_COOKIE,
        f"{secrets.token_hex(8)}.{_digest(user.get_username())}.{_password_mark(user)}",
        max_age=KNOWN_FOR,
        secure=request.is_secure(),
        httponly=True,
        samesite="Lax",
    )


def place_of(request: HttpRequest) -> str:
    """Where tries are counted (`AXES_CLIENT_IP_CALLABLE`): a known browser's place, or the client's address."""
    return _known_place(request) or _network_of(request)


def _network_of(request: HttpRequest) -> str:
    """Whoever has one IPv6 address has all of its /64 (RFC 6177): the first stands for them."""
    address = request.META.get("REMOTE_ADDR", "")
    try:
        parsed = IPv6Address(address)
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or IPv6Network((int(parsed), 64), strict=False).network_address)


def _known_place(request: HttpRequest) -> str:
    """An address that stands for the browser, where this name has signed in there; else empty."""
    shown = request.get_signed_cookie(BROWSER_COOKIE, default="", max_age=KNOWN_FOR)
    name, marks = request.POST.get("username", "").strip(), shown.split(".")[1:]
    # The name first: a stranger has nobody looked up.
    user = User.objects.filter(username=name).first() if marks[:1] == [_digest(name)] else None
    if user is None or marks[1:] != [_password_mark(user)]:
        return ""
    return str(IPv6Address(b"\xfd" + hashlib.sha256(shown.encode()).digest()[:15]))  # RFC 4193: no one's


def _password_mark(user: User) -> str:
    return _digest(user.get_session_auth_hash())


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@receiver(pre_save, sender=AccessAttempt)
def _keep_no_form(instance: AccessAttempt, **_signal: Any) -> None:
    """django-axes would add each try's form and query to the row, which each try writes anew: a stranger's, without end."""
    instance.get_data = instance.post_data = ""


def _turn_of(name: str, place: str) -> threading.Lock:
    """The lock of who tries from one place."""
    with _guard:
        return _turns.setdefault((name, place), threading.Lock())


class SignInForm(AuthenticationForm):
    """Django's own, for one password of a name at a time."""

    def clean(self) -> dict[str, Any]:
        """Signs in, or says that it did not."""
        known = _known_place(self.request)
        hand_back_connection()
        turn = _turn_of(self.cleaned_data.get("username", ""), known or _network_of(self.request))
        if known:
            with turn:
                return super().clean()
        if not _strangers.acquire(blocking=False):
            raise ValidationError(_("Too many people are signing in just now. Try again in a minute."))
        try:
            with turn, _strangers_cores:
                return super().clean()
        finally:
            _strangers.release()


class AdminSignInForm(SignInForm, AdminAuthenticationForm):
    """The same for the admin."""


class PasswordStep(LoginView):
    """What both pages do with the right password."""

    def form_valid(self, form: SignInForm) -> HttpResponse:
        """Sign in, and know the browser from now on; or, for somebody with a second factor, neither yet."""
        user = form.get_user()
        if not halfway.begin(self.request, user):
            return redirect_to_login(self.get_success_url(), "account:code")
        answer = HttpResponseRedirect(self.get_success_url())
        remember_browser(answer, self.request, user)
        return answer


class AdminSignIn(PasswordStep):
    """The admin's page, in place of Django's, which would sign in by the password alone."""

    template_name = "admin/login.html"
    authentication_form = AdminSignInForm
    next_page = "admin:index"

    def get(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        """Staff who have signed in go on."""
        if admin.site.has_permission(request):
            return redirect("admin:index")
        if request.htmx:
            return HttpResponse(status=401, headers=LOAD_ANEW)
        return super().get(request, *args, **kwargs)

    def get_context_data(self, **kwargs: Any) -> dict[str, Any]:
        """What Django's template asks for."""
        own = {
            "title": _("Log in"),
            "subtitle": None,
            "app_path": self.request.get_full_path(),
            "username": self.request.user.get_username(),
        }
        return super().get_context_data(**kwargs) | admin.site.each_context(self.request) | own
