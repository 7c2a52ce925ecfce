"""The code step of the sign-in, and the pages where users manage their second factor and password."""

import time
from collections.abc import Callable
from typing import Any

from django.conf import settings
from django.contrib.auth import logout, update_session_auth_hash
from django.contrib.auth.decorators import login_required
from django.contrib.auth.views import redirect_to_login
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.http.request import split_domain_port
from django.shortcuts import redirect, render
from django.urls import reverse
from django.utils.http import url_has_allowed_host_and_scheme
from django.utils.translation import gettext as _
from django.views.decorators.cache import never_cache
from django.views.decorators.debug import sensitive_post_parameters

from gaia_site.account import codes, factors, halfway, invitations
from gaia_site.account.forms import (
    INVITATION_INVALID,
    CodeForm,
    FirstCodeForm,
    InvitationForm,
    InvitedPasswordForm,
    NewCodesForm,
    NewPasswordForm,
    PasswordAndCodeReauthForm,
    error_message,
    posted,
)
from gaia_site.account.required import CODE_SHOWN, is_confined, is_required_of
from gaia_site.account.sign_in import remember_browser

OFFER = "offered_secret"
OFFERED_FOR_S = 15 * 60

type View = Callable[[HttpRequest], HttpResponse]


def private_page(view: View) -> View:
    """Require a login, and forbid caching."""
    return never_cache(sensitive_post_parameters()(login_required(view)))


@never_cache
@sensitive_post_parameters()
def code(request: HttpRequest) -> HttpResponse:
    """Ask for the code, as the second step of both sign-in pages."""
    if request.user.is_authenticated:  # signed in from another tab
        return HttpResponseRedirect(_next_url(request) or _home_url(request))
    user = halfway.awaited(request)
    if user is None:
        return _page(request, "too_late", sign_in_url=settings.LOGIN_URL)
    form = CodeForm(posted(request))
    if form.is_valid():
        refused = halfway.finish(request, user, form.cleaned_data["code"])
        if refused is None:
            answer = HttpResponseRedirect(_next_url(request) or _home_url(request))
            remember_browser(answer, request, user)
            return answer
        form.add_error("code", error_message(refused))
    return _page(request, "code", form=form, name=user.get_username(), sign_in_url=settings.LOGIN_URL)


@private_page
def overview(request: HttpRequest) -> HttpResponse:
    """Show whether the user has a second factor, and the available actions."""
    return _page(request, "overview", factor=factors.factor_of(request.user))


@private_page
def set_up(request: HttpRequest) -> HttpResponse:
    """Re-authenticate, then offer a new secret. An existing factor stays valid until the new one is confirmed."""
    form = PasswordAndCodeReauthForm(request)
    if not form.is_valid():
        return _page(request, "set_up", form=form)
    with factors.still_signed_in(request):
        request.session.cycle_key()  # so that a stolen copy of the cookie cannot see the secret
    request.session[OFFER] = [codes.new_sealed_secret(), time.time()]
    return redirect_to_login(_next_url(request), "account:scan")


@private_page
def scan(request: HttpRequest) -> HttpResponse:
    """Show the offered secret, and enrol it once the user enters a valid code. *Cancel* ends the offer."""
    sealed, offered_s = request.session.get(OFFER, ("", 0))
    if "cancel" in request.POST:
        if sealed:
            request.session[OFFER] = [sealed, 0]  # expired, so that another tab can still say what happened
        return redirect("account:second-factor")
    secret = codes.secret_of(sealed)
    if secret is None or time.time() - offered_s > OFFERED_FOR_S:
        if sealed and request.method == "POST":
            # The overview's "On since" is about the old device, and would read as a confirmation.
            return _page(request, "offer_expired", minutes=OFFERED_FOR_S // 60)
        return redirect("account:second-factor")
    form = FirstCodeForm(posted(request))
    if form.is_valid():
        step = codes.step_of(form.cleaned_data["code"], sealed=sealed, now_s=time.time())
        if step is not None:
            with factors.still_signed_in(request):
                recovery = factors.enrol(
                    request.user, sealed=sealed, step=step, keeping=request.session.session_key
                )
                del request.session[OFFER]
                request.session[CODE_SHOWN] = True
                request.session.cycle_key()
            return _page(request, "recovery_codes", recovery=recovery, is_new=True)
        form.add_error("code", _("This code is wrong. Check that your device’s clock is correct."))
    picture = codes.as_qr_code(secret, name=f"{request.user.get_username()}@{_host(request)}")
    return _page(request, "scan", form=form, picture=picture, secret=codes.as_text(secret))


@private_page
def new_codes(request: HttpRequest) -> HttpResponse:
    """Issue new recovery codes. They appear only in this response, never in a message, cookie or log."""
    form = NewCodesForm(request)
    if "code" not in form.fields:
        return redirect("account:second-factor")
    if not form.is_valid():
        return _page(request, "new_codes", form=form)
    return _page(request, "recovery_codes", recovery=form.recovery)


@private_page
def turn_off(request: HttpRequest) -> HttpResponse:
    """Remove the user's second factor, unless they are required to have one."""
    form = PasswordAndCodeReauthForm(request)
    if "code" not in form.fields or is_required_of(request.user):
        return redirect("account:second-factor")
    if not form.is_valid():
        return _page(request, "turn_off", form=form)
    with factors.still_signed_in(request):
        factors.remove_factor(request.user, by=request.user, keeping=request.session.session_key)
        request.session.pop(CODE_SHOWN, None)
        request.session.cycle_key()
    return redirect("account:second-factor")


@private_page
def password(request: HttpRequest) -> HttpResponse:
    """Change the password, ending all the user's logins except this one."""
    form = NewPasswordForm(request)
    if not form.is_valid():
        return _page(request, "password", form=form)
    with factors.still_signed_in(request):
        factors.change_password(request.user, form.cleaned_data["new_password1"])
        update_session_auth_hash(request, request.user)
    answer = _page(request, "password")
    remember_browser(answer, request, request.user)
    return answer


@never_cache
@sensitive_post_parameters()
def invitation(request: HttpRequest) -> HttpResponse:
    """Validate an invitation code, then let the invited user choose a password."""
    link_form = InvitationForm(posted(request))
    if not link_form.is_valid():
        return _page(request, "invitation", form=link_form, sign_in_url=settings.LOGIN_URL)
    user, code = link_form.user, link_form.cleaned_data["code"]
    assert user is not None
    form = InvitedPasswordForm(request, user)
    if not form.is_valid():
        return _page(request, "invited", form=form, code=code, name=user.get_username())
    if not invitations.accept(user, code, form.cleaned_data["new_password1"]):
        link_form.add_error("code", INVITATION_INVALID)
        return _page(request, "invitation", form=link_form, sign_in_url=settings.LOGIN_URL)
    logout(request)  # or, on a shared computer, "Sign in" would lead into the previous user's login
    return _page(request, "invited", name=user.get_username(), sign_in_url=settings.LOGIN_URL)


def _page(request: HttpRequest, template: str, **context: Any) -> HttpResponse:
    shared = {
        "next": _next_url(request),
        "home": _home_url(request),
        "is_required": is_required_of(request.user),
        "is_confined": is_confined(request.user, request.session),
    }
    return render(request, f"account/{template}.html", shared | context)


def _next_url(request: HttpRequest) -> str:
    """Return the `next` URL if it is on this site, else ""."""
    wanted = request.GET.get("next", "")
    if url_has_allowed_host_and_scheme(wanted, {request.get_host()}, require_https=request.is_secure()):
        return wanted
    return ""


def _home_url(request: HttpRequest) -> str:
    is_teacher = settings.GAIA.teacher_dashboard_enabled and not request.user.is_staff
    return "/" if is_teacher else reverse("admin:index")


def _host(request: HttpRequest) -> str:
    """Return the host that labels this site in an authenticator app, without the port: a colon ends the issuer."""
    return split_domain_port(request.get_host())[0]
