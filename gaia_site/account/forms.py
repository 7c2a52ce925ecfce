"""Forms for codes, re-authentication, new passwords and invitations."""

import math
from typing import Any, ClassVar

from django import forms
from django.contrib.auth.forms import SetPasswordMixin
from django.contrib.auth.models import User
from django.http import HttpRequest, QueryDict
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from gaia_site.account import factors, invitations
from gaia_site.account.sign_in import SignInForm


def posted(request: HttpRequest) -> QueryDict | None:
    """Return the data to bind a form to, or None unless the request is a POST."""
    return request.POST if request.method == "POST" else None


def code_field(hint: str, **attributes: Any) -> forms.CharField:
    """Return a form field for a one-time code."""
    attributes |= {"autocomplete": "one-time-code", "autocapitalize": "none", "spellcheck": "false"}
    return forms.CharField(
        label=gettext_lazy("Code"), help_text=hint, max_length=40, widget=forms.TextInput(attributes)
    )


def error_message(refused: factors.Refused) -> str:
    """Return the error message for a rejected code."""
    if not refused.wait_s:
        return _("This code is wrong, or was used before. Try the next one.")
    if refused.wait_s < 120:
        count = refused.wait_s
        wait = ngettext("Wait %d second, then try again.", "Wait %d seconds, then try again.", count)
    else:
        count = math.ceil(refused.wait_s / 60)
        wait = ngettext("Wait %d minute, then try again.", "Wait %d minutes, then try again.", count)
    return f"{_('Too many wrong codes.')} {wait % count}"


CODE_HELP = gettext_lazy("The six digits from your authenticator app, or a recovery code.")


class CodeForm(forms.Form):
    """The second step of a sign-in."""

    code = code_field(CODE_HELP, autofocus=True)


class FirstCodeForm(forms.Form):
    """The code which proves that the authenticator app has the new secret."""

    code = code_field(gettext_lazy("The six digits that the app shows now."), inputmode="numeric")


class PasswordReauthForm(SignInForm):
    """Re-authentication by password. Failures count as at sign-in, so an unattended browser allows no more guesses."""

    error_messages: ClassVar = {
        **SignInForm.error_messages,
        "invalid_login": gettext_lazy("The password is wrong. Passwords are case-sensitive."),
    }

    def __init__(self, request: HttpRequest) -> None:
        # Overwrite the username in the request itself, because the known-browser check and the count of
        # failures read it from there.
        request.POST = request.POST.copy()
        request.POST["username"] = request.user.get_username()
        super().__init__(request, posted(request))
        self.fields["password"].widget.attrs["autofocus"] = True


class PasswordAndCodeReauthForm(PasswordReauthForm):
    """Re-authentication by password, plus a code if the user has a second factor."""

    def __init__(self, request: HttpRequest) -> None:
        super().__init__(request)
        if factors.factor_of(request.user) is not None:
            self.fields["code"] = code_field(CODE_HELP)

    def clean(self) -> dict[str, Any]:
        """Check the code, but only if the password is correct."""
        given = super().clean()
        if "code" in given and not self.errors:
            with factors.held(self.request.user):
                refused = factors.spend_code(self.request.user, given["code"])
                if refused is None:
                    self.with_code_spent()
                else:
                    self.add_error("code", error_message(refused))
        return given

    def with_code_spent(self) -> None:
        """Do nothing. Subclasses override this to act in the transaction that consumes the code."""


class NewCodesForm(PasswordAndCodeReauthForm):
    """Re-authentication that renews the recovery codes. Once it is valid, they are in `recovery`."""

    def with_code_spent(self) -> None:
        """Renew the codes in the same transaction, so that a failure cannot use up the user's last code."""
        self.recovery = factors.renew_recovery_codes(self.request.user)


class NewPasswordFields(SetPasswordMixin, forms.Form):
    """A new password and its confirmation."""

    new_password1, new_password2 = SetPasswordMixin.create_password_fields(
        gettext_lazy("New password"), gettext_lazy("New password again")
    )
    new_password1.help_text = gettext_lazy(
        "At least 12 characters. A few unrelated words make a good password."
    )
    new_password2.help_text = ""

    owner: User

    def clean(self) -> dict[str, Any]:
        """Validate the new password by the same rules as the admin."""
        self.validate_passwords("new_password1", "new_password2")
        self.validate_password_for_user(self.owner, "new_password2")
        return super().clean()


class NewPasswordForm(NewPasswordFields, PasswordReauthForm):
    """The current password, and a new one with its confirmation."""

    error_messages: ClassVar = PasswordReauthForm.error_messages | SetPasswordMixin.error_messages

    def __init__(self, request: HttpRequest) -> None:
        super().__init__(request)
        self.owner = request.user
        self.fields["password"].label = _("Current password")


INVITATION_INVALID = gettext_lazy(
    "This link has already been used, has expired or is incomplete. Ask your admin for a new one."
)


class InvitationForm(forms.Form):
    """An invitation link. Once it is valid, `user` is the invited user."""

    code = forms.CharField(
        label=gettext_lazy("Link"),
        help_text=gettext_lazy("Paste the whole link that your admin gave you."),
        max_length=1000,
        widget=forms.TextInput({"autocomplete": "off", "autocapitalize": "none", "spellcheck": "false"}),
    )

    def clean_code(self) -> str:
        """Look up the invited user. Expired and invalid links get the same error."""
        self.user = invitations.invited(self.cleaned_data["code"])
        if self.user is None:
            raise forms.ValidationError(INVITATION_INVALID)
        return self.cleaned_data["code"]


class InvitedPasswordForm(NewPasswordFields):
    """The invited user's new password. The form is bound only once a password has been posted."""

    def __init__(self, request: HttpRequest, owner: User) -> None:
        super().__init__(request.POST if "new_password1" in request.POST else None)
        self.owner = owner
