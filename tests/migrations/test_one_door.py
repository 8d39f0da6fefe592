"""Only the package ``migrations`` knows of earlier releases."""

import io
import re
import tokenize
from pathlib import Path

import pytest

import dfl_unlearn

ROOT = Path(dfl_unlearn.__file__).parent
IN_A_NAME = re.compile(r"earlier|legacy|_0_[1-9](?!\d)", re.IGNORECASE)
IN_PROSE = re.compile(
    r"(?<![\d.])0\.[1-8]\.0\b"
    r"|\b(?:earlier|older|previous|released) versions?\b(?! of torch)"
    r"|\b(?:older|old) (?:folder|run|sweep|attempt|manifest)s?\b"
    r"|\bformats? [1-9]\b|legacy",
    re.IGNORECASE,
)


def mentions(code):
    """The names, comments and strings that tell of a release, with their lines."""
    for token in tokenize.generate_tokens(io.StringIO(code).readline):
        pattern = IN_A_NAME if token.type == tokenize.NAME else IN_PROSE
        is_own_version = token.line.startswith("__version__")
        text = " ".join(token.string.split())
        if not is_own_version and (found := pattern.search(text)):
            yield token.start[0], text if pattern is IN_A_NAME else found[0]


def test_no_other_file_names_a_release():
    files = [x for x in ROOT.rglob("*.py") if ROOT / "migrations" not in x.parents]
    assert len(files) > 500
    assert [x.name for x in files if IN_A_NAME.search(x.stem)] == []
    found = [
        f"{file.relative_to(ROOT)}:{line}: {text}"
        for file in files
        for line, text in mentions(file.read_text("utf-8"))
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ("def with_rules_of_0_3(legacy): ...", 2),
        ("earlier_steps = 1  # absent in older folders", 2),
        ('"""As up to 0.6.0."""\nx = "an earlier version wrote format 2"', 2),
        ('x = 0.1  # an earlier request, at most 10.1.0\n__version__ = "0.8.0"', 0),
    ],
)
def test_a_mention_is_found(code, count):
    assert len(list(mentions(code))) == count
