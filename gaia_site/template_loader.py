"""The loader for `templates/`, which lets templates be indented without sending the indentation.

The live page is rendered many times a second. Whitespace between its tags would cost time and bytes, and would add
gaps between inline elements. So, much as in JSX:

- A line break between two tags, whether of HTML or of the template language, disappears. End the line with
  `{{ " " }}` where the page needs a space there.
- Any other line break becomes one space.

Only the template's source is changed, once, when it is loaded. The values that it renders keep their whitespace.
"""

import re

from django.template import Origin
from django.template.loaders import filesystem

_BREAK_BETWEEN_TAGS = re.compile(r"(?<=[>}])\n\s*(?=[<{])")
_BREAK = re.compile(r"\n\s*")


class Loader(filesystem.Loader):
    """Django's file system loader, which also joins the lines of each template."""

    def get_contents(self, origin: Origin) -> str:
        """Return the template's source as one line."""
        source = super().get_contents(origin).strip()
        return _BREAK.sub(" ", _BREAK_BETWEEN_TAGS.sub("", source)).replace('{{ " " }}', " ")
