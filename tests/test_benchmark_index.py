"""The index of the benchmarks lists every script, and its links lead somewhere."""

import re

import test_docs
import test_references

FOLDER = test_docs.ROOT / "benchmarks"
INDEX = FOLDER / "README.md"


def test_the_index_names_exactly_the_scripts():
    scripts = [*FOLDER.glob("*.py"), *FOLDER.glob("others/against_*.py")]
    named = re.findall(r"`([\w/]+\.py)`", INDEX.read_text())
    assert sorted(named) == sorted(p.relative_to(FOLDER).as_posix() for p in scripts)


def test_the_links_of_the_index_lead_to_pages_and_headings():
    test_docs.test_links_lead_somewhere(INDEX)
    test_references.test_links_to_headings_meet_one(INDEX)
