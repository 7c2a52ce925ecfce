"""Form fields with one id per line."""

from django import forms

from usability.ingest.decode.ids import is_id


def ids_in_lines(text: str, *, limit: int) -> list[str]:
    """Return the lines of `text` that are not blank. Raises ValidationError for one that ingest would reject."""
    names = [line.strip() for line in text.splitlines() if line.strip()]
    if wrong := next((name for name in names if not is_id(name, limit)), None):
        raise forms.ValidationError(
            f"“{wrong}” must be 1 to {limit} letters, digits or . _ : / - without spaces."
        )
    return names
