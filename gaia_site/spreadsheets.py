"""Tables that people download, and open in a spreadsheet."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Sequence

from django.http import HttpResponse

# In half of Europe a new cell begins at a semicolon. There the quotes round ours hold nothing together: a line break
# begins a cell too, and doubled quotes before the sign are dropped.
_FORMULA = re.compile(r'(?:\A|(?<=[;\r\n]))(?="*[=+\-@\t\r])')


def download(name: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> HttpResponse:
    """`name`.csv, in which no cell is taken for a formula (OWASP, "CSV Injection")."""
    answer = HttpResponse(content_type="text/csv; charset=utf-8")
    answer["Content-Disposition"] = f'attachment; filename="{name}.csv"'
    answer.write("\ufeff")  # spreadsheets take it for UTF-8
    table = csv.writer(answer)
    table.writerow(head)
    table.writerows([_FORMULA.sub("'", cell) for cell in row] for row in rows)
    return answer
