"""Links with which people choose their own password, so that no admin has to invent one and know it.

Nothing is stored. A code is signed over the passwords of both people, so it ends with either: once it is used, and when
the invited or the inviter is locked out. It stands in the link's fragment, which browsers send to no server's log.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from axes.utils import reset
from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import User
from django.contrib.auth.tokens import PasswordResetTokenGenerator

from gaia_site.account import factors

# In what was pasted, which may be the whole link and a full stop: who is invited, by whom, and Django's token.
_CODE = re.compile(r"(?:\A|#)([0-9]{1,9})-([0-9]{1,9})-([0-9a-z]+-[0-9a-f]+)")


class _Tokens(PasswordResetTokenGenerator):
    """Django's, which also end with a sign-in and after `PASSWORD_RESET_TIMEOUT`."""

    def __init__(self, by: User) -> None:
        super().__init__()
        self.key_salt = f"gaia_site.account.invitations {by.pk} {by.password}"


def invite(users: Sequence[User], *, by: User) -> list[str]:
    """A code for each. Their passwords hold until it is used."""
    factors.record("invited", *users, by=by)
    tokens = _Tokens(by)
    return [f"{user.pk}-{by.pk}-{tokens.make_token(user)}" for user in users]


def invited(code: str) -> User | None:
    """Whose password this code may set; nobody's once the inviter could not set it themselves."""
    found = _CODE.search(code)
    if found is None:
        return None
    active = User.objects.filter(is_active=True).in_bulk([found[1], found[2]])
    user, by = active.get(int(found[1])), active.get(int(found[2]))
    if by is None or not _Tokens(by).check_token(user, found[3]):
        return None
    return user if by.is_staff and by.has_perm("auth.change_user") else None


def accept(user: User, code: str, password: str) -> bool:
    """Give `user` the password, if the code is still theirs. It signs nobody in: a second factor is asked for as ever."""
    hashed = make_password(password)  # takes long, and no row is held for it
    with factors.held(user):
        if invited(code) != user:
            return False
        User.objects.filter(pk=user.pk).update(password=hashed)
        reset(username=user.get_username())  # who forgot the old one has often tried until it was shut
        factors.record("invitation_accepted", user, by=user)
    return True
