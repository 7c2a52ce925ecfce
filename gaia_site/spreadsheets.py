"""CSV downloads that are safe to open in a spreadsheet."""

import csv
import re
from collections.abc import Iterable, Sequence

from django.http import HttpResponse

# Matches wherever a formula could start. In many European locales a spreadsheet splits cells at semicolons,
# which defeats our quoting: a line break then starts a cell too, and doubled quotes before the sign are
# dropped.
_FORMULA = re.compile(r'(?:\A|(?<=[;\r\n]))(?="*[=+\-@\t\r])')


def download(name: str, head: Sequence[str], rows: Iterable[Sequence[str]]) -> HttpResponse:
    """Return the download `name`.csv, escaped so that no cell is read as a formula (OWASP, "CSV Injection")."""
    answer = HttpResponse(content_type="text/csv; charset=utf-8")
    answer["Content-Disposition"] = f'attachment; filename="{name}.csv"'
    answer.write("\ufeff")  # the byte order mark tells spreadsheets that this is UTF-8
    # By default, LibreOffice also splits at semicolons and tabs that are not in quotes.
    table = csv.writer(answer, quoting=csv.QUOTE_ALL)
    table.writerow(head)
    table.writerows([_FORMULA.sub("'", cell) for cell in row] for row in rows)
    return answer
