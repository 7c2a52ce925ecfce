"""Invitation links that let users choose their own password, so that no admin ever knows it.

Nothing is stored. The code's signature covers the password hashes of the invited user and the inviter, so the
code expires when either changes: once it is used, or when one of the two is locked out. It goes in the link's
fragment, which browsers do not send, so it stays out of server logs.
"""

import re
from collections.abc import Sequence

from axes.utils import reset
from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import User
from django.contrib.auth.tokens import PasswordResetTokenGenerator

from gaia_site.account import factors

# Finds the invited user's id, the inviter's id and Django's token in pasted text, which may be the whole link
# followed by a full stop.
_CODE = re.compile(r"(?:\A|#)([0-9]{1,9})-([0-9]{1,9})-([0-9a-z]+-[0-9a-f]+)")


class _Tokens(PasswordResetTokenGenerator):
    """Django's reset tokens, tied to the inviter. They also expire on sign-in and after `PASSWORD_RESET_TIMEOUT`."""

    def __init__(self, by: User) -> None:
        super().__init__()
        self.key_salt = f"gaia_site.account.invitations {by.pk} {by.password}"


def invite(users: Sequence[User], *, by: User) -> list[str]:
    """Return an invitation code for each user. An existing password stays valid until the code is used."""
    factors.record("invited", *users, by=by)
    tokens = _Tokens(by)
    return [f"{user.pk}-{by.pk}-{tokens.make_token(user)}" for user in users]


def invited(code: str) -> User | None:
    """Return the user whose password `code` may set, or None. The inviter must still be allowed to set it too."""
    found = _CODE.search(code)
    if found is None:
        return None
    active = User.objects.filter(is_active=True).in_bulk([found[1], found[2]])
    user, by = active.get(int(found[1])), active.get(int(found[2]))
    if by is None or not _Tokens(by).check_token(user, found[3]):
        return None
    return user if by.is_staff and by.has_perm("auth.change_user") else None


def accept(user: User, code: str, password: str) -> bool:
    """Set the password if `code` is still valid for `user`, and return whether it was.

    This does not sign the user in, so it does not bypass a second factor.
    """
    hashed = make_password(password)  # slow, so do it before locking the row
    with factors.held(user):
        if invited(code) != user:
            return False
        User.objects.filter(pk=user.pk).update(password=hashed)
        # Users who forgot their password have often hit the attempt limit.
        reset(username=user.get_username())
        factors.record("invitation_accepted", user, by=user)
    return True
