"""The columns, validators and constraints that several models share."""

from django.conf import settings
from django.core.validators import RegexValidator
from django.db import models
from django.db.models import Q
from django.db.models.functions import Now
from django.utils import timezone
from uuid_utils.compat import uuid7

# The format of pseudonyms, session ids and item ids. Spaces are excluded so that an id cannot hold free text.
ID_PATTERN = r"^[A-Za-z0-9._:/-]+\Z"
# The same pattern in PostgreSQL's syntax, for CHECK constraints.
ID_PATTERN_SQL = r"^[A-Za-z0-9._:/-]+$"
SLUG_PATTERN_SQL = r"^[a-z0-9_-]{1,50}$"

valid_id = RegexValidator(ID_PATTERN, "Only letters, digits and . _ : / - are allowed.")

USER = settings.AUTH_USER_MODEL


def one_of(field: str, choices: type[models.TextChoices], name: str) -> models.CheckConstraint:
    """Return a constraint that allows only the values of `choices` in `field`."""
    return models.CheckConstraint(condition=Q(**{f"{field}__in": choices.values}), name=name)


class Stamped(models.Model):
    """An abstract model with a time-ordered UUIDv7 primary key and creation and update timestamps."""

    id = models.UUIDField(primary_key=True, default=uuid7, editable=False)
    created_at = models.DateTimeField(default=timezone.now, db_default=Now(), editable=False)
    updated_at = models.DateTimeField(auto_now=True)

    class Meta:
        abstract = True
