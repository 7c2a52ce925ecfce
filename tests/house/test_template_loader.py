"""The loader of `templates/` removes indentation, and keeps the spaces that a page needs."""

from pathlib import Path

import pytest
from django.template import Context, Engine


def rendered(folder: Path, source: str, **values: object) -> str:
    (folder / "page.html").write_text(source)
    engine = Engine(dirs=[str(folder)], loaders=["gaia_site.template_loader.Loader"])
    return engine.get_template("page.html").render(Context(values))


@pytest.mark.parametrize(
    ("source", "page"),
    [
        ("<ul>\n  <li>a</li>\n\n  <li>b</li>\n</ul>\n", "<ul><li>a</li><li>b</li></ul>"),
        ("<p>\n  {% if True %}\n    {{ 1 }}\n  {% endif %}\n</p>", "<p>1</p>"),
        ("<p>two\n  words</p>", "<p>two words</p>"),
        ("<p>see\n  <a>this</a>\n  page</p>", "<p>see <a>this</a> page</p>"),
        ('<a id="a"\n    href="/">', '<a id="a" href="/">'),
        ('<b>a</b>{{ " " }}\n<b>b</b> <b>c</b>', "<b>a</b> <b>b</b> <b>c</b>"),
    ],
)
def test_line_breaks_vanish_between_tags_and_become_a_space_elsewhere(
    tmp_path: Path, source: str, page: str
) -> None:
    assert rendered(tmp_path, source) == page


def test_rendered_values_keep_their_line_breaks(tmp_path: Path) -> None:
    assert rendered(tmp_path, "<pre>\n  {{ text }}\n</pre>", text="a\n  b") == "<pre>a\n  b</pre>"
