"""The password step of the teachers' and the admin's sign-in pages, and its defences against guessing.

After ten wrong passwords for a username from one address, django-axes locks that pair out for a while. It
counts a failure only after hashing, so a thousand concurrent guesses would all be checked. Attempts for the
same pair are therefore serialized.

A whole school may share one address, so a student could lock a teacher out. To prevent that, a browser in
which a user has signed in before is counted separately for that username. This lasts until the password
changes, since the browser might be a thief's.

Hashing occupies a core even after the client has disconnected. So only a limited number of attempts from
unknown browsers ("strangers") may wait at a time, and they leave one core free. No single address gets all
of those places.
"""

import hashlib
import os
import secrets
import threading
from collections.abc import Generator
from contextlib import contextmanager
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
from django.utils.translation import gettext as _

from gaia_site.account import halfway
from gaia_site.database.background import release_connection
from gaia_site.problems import LOAD_ANEW

BROWSER_COOKIE = "known-browser"
KNOWN_FOR = timedelta(days=365)
STRANGERS_MAX = 50
STRANGERS_AN_ADDRESS = 20

_guard = threading.Lock()
_attempt_locks: WeakValueDictionary[tuple[str, str], threading.Lock] = WeakValueDictionary()
_slots_by_network: WeakValueDictionary[str, threading.Semaphore] = WeakValueDictionary()
_strangers = threading.BoundedSemaphore(STRANGERS_MAX)
_strangers_cores = threading.BoundedSemaphore(max(1, (os.process_cpu_count() or 1) - 1))


def remember_browser(answer: HttpResponse, request: HttpRequest, user: User) -> None:
    """Set a cookie which proves that `user` has signed in from this browser with their current password."""
    answer.set_signed_cookie(
        BROWSER_COOKIE,
        f"{secrets.token_hex(8)}.{_digest(user.get_username())}.{_password_mark(user)}",
        max_age=KNOWN_FOR,
        secure=request.is_secure(),
        httponly=True,
        samesite="Lax",
    )


def lockout_address_of(request: HttpRequest) -> str:
    """Return the address that failures are counted under: a known browser's pseudo-address, or the client's.

    This is the `AXES_CLIENT_IP_CALLABLE`.
    """
    return _known_browser_address(request) or _network_of(request)


def _network_of(request: HttpRequest) -> str:
    """Return the client's address, reducing IPv6 to its /64, all of which one client controls (RFC 6177)."""
    address = request.META.get("REMOTE_ADDR", "")
    try:
        parsed = IPv6Address(address)
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or IPv6Network((int(parsed), 64), strict=False).network_address)


def _known_browser_address(request: HttpRequest) -> str:
    """Return a pseudo-address for this browser if the posted username has signed in from it before, else ""."""
    cookie = request.get_signed_cookie(BROWSER_COOKIE, default="", max_age=KNOWN_FOR)
    name, marks = request.POST.get("username", "").strip(), cookie.split(".")[1:]
    # Compare the username first, so that an unknown browser causes no query.
    user = User.objects.filter(username=name).first() if marks[:1] == [_digest(name)] else None
    if user is None or marks[1:] != [_password_mark(user)]:
        return ""
    return str(IPv6Address(b"\xfd" + hashlib.sha256(cookie.encode()).digest()[:15]))  # RFC 4193 private range


def _password_mark(user: User) -> str:
    return _digest(user.get_session_auth_hash())


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


@receiver(pre_save, sender=AccessAttempt)
def _drop_form_data(instance: AccessAttempt, **_signal: Any) -> None:
    """Keep django-axes from appending each attempt's form and query to its row, which an attacker could bloat."""
    instance.get_data = instance.post_data = ""


def _attempt_lock(name: str, address: str) -> threading.Lock:
    """Return the lock that serializes attempts for one username from one address."""
    with _guard:
        return _attempt_locks.setdefault((name, address), threading.Lock())


def _slots_of(network: str) -> threading.Semaphore:
    """Return the semaphore that limits the waiting strangers from one address."""
    with _guard:
        return _slots_by_network.setdefault(network, threading.Semaphore(STRANGERS_AN_ADDRESS))


@contextmanager
def _holding_slot(slots: threading.Semaphore) -> Generator[None]:
    """Hold one of `slots`, or raise ValidationError if none is free."""
    if not slots.acquire(blocking=False):
        raise ValidationError(_("Too many people are signing in just now. Try again in a minute."))
    try:
        yield
    finally:
        slots.release()


class SignInForm(AuthenticationForm):
    """Django's sign-in form, checking one password at a time per username and address."""

    def clean(self) -> dict[str, Any]:
        """Authenticate the user, or raise ValidationError."""
        known = _known_browser_address(self.request)
        release_connection()
        attempt_lock = _attempt_lock(
            self.cleaned_data.get("username", ""), known or _network_of(self.request)
        )
        if known:
            with attempt_lock:
                return super().clean()
        with (
            _holding_slot(_slots_of(_network_of(self.request))),
            _holding_slot(_strangers),
            attempt_lock,
            _strangers_cores,
        ):
            return super().clean()


class AdminSignInForm(SignInForm, AdminAuthenticationForm):
    """The sign-in form of the admin."""


class PasswordStep(LoginView):
    """The base of both sign-in views, which handles a correct password."""

    def form_valid(self, form: SignInForm) -> HttpResponse:
        """Sign the user in and remember the browser, or redirect to the code page if they have a second factor."""
        user = form.get_user()
        if not halfway.begin(self.request, user):
            return redirect_to_login(self.get_success_url(), "account:code")
        answer = HttpResponseRedirect(self.get_success_url())
        remember_browser(answer, self.request, user)
        return answer


class AdminSignIn(PasswordStep):
    """The admin's sign-in page. It replaces Django's, which would skip the second factor."""

    template_name = "admin/login.html"
    authentication_form = AdminSignInForm
    next_page = "admin:index"

    def get(self, request: HttpRequest, *args: Any, **kwargs: Any) -> HttpResponse:
        """Show the form, or send staff who are already signed in on to the next page."""
        if admin.site.has_permission(request):
            return HttpResponseRedirect(self.get_success_url())
        if request.htmx:
            return HttpResponse(status=401, headers=LOAD_ANEW)
        return super().get(request, *args, **kwargs)

    def get_context_data(self, **kwargs: Any) -> dict[str, Any]:
        """Add the context that Django's admin template expects."""
        own = {
            "title": _("Log in"),
            "subtitle": None,
            "app_path": self.request.get_full_path(),
            "username": self.request.user.get_username(),
        }
        return super().get_context_data(**kwargs) | admin.site.each_context(self.request) | own
