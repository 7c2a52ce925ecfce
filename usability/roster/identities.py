"""The names and ids of a roster's people: which are safe as a pseudonym or username, and who is the same person."""

import re
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Collection
from itertools import permutations

from django.contrib.auth.validators import UnicodeUsernameValidator

from usability.ingest.decode import can_be_linked
from usability.models import ID_PATTERN, Student
from usability.roster.parse import Issue, RosterError, User
from usability.selectors.signals import without_accents

PSEUDONYM_LIMIT = 50
USERNAME_LIMIT = 150
# Shorter parts of a name would occur in too many ids by coincidence.
NAME_PART_MIN = 3
_SPELT_OUT = str.maketrans({"ä": "ae", "å": "aa", "ö": "oe", "ø": "oe", "ü": "ue"})
_REASSIGNED = (
    "previously belonged to {0}, whose data would go to this pupil; if this is the same pupil, "
    "correct the name of {1} in the admin, and otherwise the Sourced id of {1}"
)


def name_of(user: User) -> str:
    """Return the name that teachers see: the given name, then the family name."""
    return " ".join(filter(None, (user.given_name, user.family_name)))


def all_ids_of(user: User) -> tuple[str, ...]:
    """Return the user's identifier and username, without empty or repeated values."""
    return tuple(dict.fromkeys(filter(None, (user.identifier, user.username))))


def usable_ids_of(user: User) -> tuple[str, ...]:
    """Return the user's ids that can serve as a pseudonym: well-formed, and not revealing the name."""
    parts = _all_names_of(user)
    names = {part for part in parts if len(part) >= NAME_PART_MIN}
    # Two short parts together are no coincidence: they can be the whole name, as with Bo Li.
    pairs = {"".join(pair) for pair in permutations([part for part in parts if len(part) == 2], 2)}
    return tuple(
        value
        for value in all_ids_of(user)
        if len(value) <= PSEUDONYM_LIMIT
        and re.match(ID_PATTERN, value)
        and can_be_linked(value)
        and not any(name in value.casefold() for name in names)
        and not any(pair in re.sub(r"[\W_]", "", value.casefold()) for pair in pairs)
    )


def is_other_name(user: User, name: Collection[str]) -> bool:
    """Return whether `name` (given, family) belongs to somebody other than `user`.

    It does if both names are complete and either part of `name` shares no word with the user's names.
    """
    is_whole = all(map(_normalised_words, (user.given_name, user.family_name, *name)))
    return is_whole and any(_all_names_of(user).isdisjoint(_normalised_words(part)) for part in name)


def matches_name(user: User, name: str) -> bool:
    """Return whether `name` and the user's name agree, apart from spelling and words that one of them omits."""
    return (
        name == name_of(user)
        or _normalised_words(name) <= _all_names_of(user)
        or _normalised_words(name_of(user)) <= _normalised_words(name)
    )


def is_named(user: User, name: str) -> bool:
    """Return whether `name` is the user's. Only spelling and middle names may differ.

    Sharing words is not enough: Omar Ahmed Mohamed and Mohamed Ahmed are not Ahmed Mohamed.
    """
    if name == name_of(user):
        return bool(name)
    own = _outer_words(name_of(user)) | _outer_words(user.official_name)
    is_whole = bool(user.given_name and user.family_name)
    return is_whole and not own.isdisjoint(_outer_words(name)) and matches_name(user, name)


def _outer_words(name: str) -> set[tuple[str, str]]:
    """Return the first and last word of each spelling of a name, if it has two."""
    return {(words[0], words[-1]) for words in _spellings(name) if len(words) > 1}


def _all_names_of(user: User) -> set[str]:
    return _normalised_words(f"{name_of(user)} {user.official_name}")


def _normalised_words(name: str) -> set[str]:
    return {word for words in _spellings(name) for word in words}


def _spellings(name: str) -> list[list[str]]:
    """Return the words of a name in each way that ids would spell them: Müller gives muller and mueller."""
    lower = unicodedata.normalize("NFC", name.casefold())
    both = (lower, lower.translate(_SPELT_OUT))
    return [re.findall(r"\w+", without_accents(one)) for one in both]


def check_sourced_ids(
    pupils: list[User], known: dict[str, Student], leavers: set[str], schools_of: Callable[[User], set[str]]
) -> None:
    """Raise `RosterError` if a stored student's sourcedId seems to have been given to a different student.

    Only a sourcedId whose name changes is in doubt. It has been given away if the stored student is on another line
    of the file, or if its own line describes somebody else.
    """
    holders = defaultdict(list)
    for user in pupils:
        for one in all_ids_of(user):
            holders[one].append(user)
    renamed = [
        (user, stored)
        for user in pupils
        if (stored := known.get(user.sourced_id)) and stored.display_name not in ("", name_of(user))
    ]
    rostered = Student.objects.exclude(sourced_id=None).values_list("student_id", "display_name")
    names = dict(rostered.filter(student_id__any={one for user, _ in renamed for one in all_ids_of(user)}))
    newcomers = [user for user in pupils if user.sourced_id not in known and user.sourced_id not in leavers]
    newly_named = defaultdict(list)
    for user in [user for user, _ in renamed] + newcomers:
        newly_named[name_of(user)].append(user)
    issues = []
    for user, stored in renamed:
        name, others = stored.display_name, holders[stored.student_id]
        # A school system may have made a leaver's line anonymous.
        has_left = user.sourced_id in leavers
        owners = _owners_among(others, user, name, leavers)
        if not has_left:
            # Among all the newcomers of a district, a namesake would too often be a coincidence. A leaver may
            # have the anonymous name that was stored for a student who is now back with the same pseudonym.
            owners += [
                other
                for other in newly_named[name]
                if (other.sourced_id in known or _may_share_a_school(schools_of(other), schools_of(user)))
                and (other.sourced_id not in leavers or user not in others)
            ]
        if owners or (user not in others and not has_left and _is_stranger(user, name, names)):
            whose = f"the pupil on line {owners[0].line}" if owners else "a pupil with another name"
            issues.append(
                Issue("users.csv", user.line, "sourcedId", _REASSIGNED.format(whose, stored.student_id))
            )
    if issues:
        raise RosterError(issues)


def _may_share_a_school(own: set[str], other: set[str]) -> bool:
    """Return whether two students' schools overlap, or the file names none for one of them."""
    return not (own and other and own.isdisjoint(other))


def _owners_among(holders: list[User], user: User, name: str, leavers: set[str]) -> list[User]:
    """Return those holders of a stored student's pseudonym who fit the stored `name`, rather than `user`."""
    if user not in holders:
        return [other for other in holders if name_of(other) and matches_name(other, name)]
    # A student who has returned shares the id with their old record. If this user's name is close too, only the
    # exact name shows that another is meant.
    return [
        other
        for other in holders
        if other.sourced_id not in leavers
        and (name_of(other) == name or (is_named(other, name) and not is_named(user, name)))
    ]


def _is_stranger(user: User, name: str, names: dict[str, str]) -> bool:
    """Return whether the user keeps no word of `name`, or has both a pseudonym in `names` and the name it maps to."""
    if any(_fits_better(user, names[one], than=name) for one in all_ids_of(user) if one in names):
        return True
    new, old = _all_names_of(user), _normalised_words(name)
    return bool(new and old) and new.isdisjoint(old)


def _fits_better(user: User, name: str, *, than: str) -> bool:
    """Return whether `name` is the user's, rather than the other. If both are close, only the exact one counts."""
    return is_named(user, name) and (name == name_of(user) or not is_named(user, than))


def username_error(user: User, accounts: dict[str, User]) -> str:
    """Return why the user's username cannot be used for an account, or "" if it can."""
    if not user.username:
        return "is empty, but a teacher needs a username to sign in"
    if len(user.username) > USERNAME_LIMIT:
        return f"must have at most {USERNAME_LIMIT} characters, not {len(user.username)}"
    if not re.match(UnicodeUsernameValidator.regex, user.username):
        return "may contain only letters, digits and @ . + - _"
    other = accounts.get(user.username)
    if other is not None and other.sourced_id != user.sourced_id:
        return f"is already used on line {other.line}"
    return ""
