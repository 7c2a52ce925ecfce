"""What may be logged of a database error. Its message can quote a row, and so a student's data."""

import psycopg
from psycopg.errors import DependentObjectsStillExist, InsufficientPrivilege


def cause_of(error: Exception) -> dict[str, str]:
    """Return log fields with the type of psycopg's error, which unlike Django's tells an outage from a missing column.

    They include its message if that names only tables and constraints, never a value.
    """
    cause = error.__cause__ or error
    fields = {"error": type(cause).__name__}
    if isinstance(cause, DependentObjectsStillExist):
        fields["reason"] = cause.diag.message_detail or ""
    elif isinstance(cause, psycopg.IntegrityError | InsufficientPrivilege):
        fields["reason"] = cause.diag.message_primary or ""
    return fields
