"""Rows that are read at once are those that reading line by line gives."""

import pytest

from dfl_unlearn.topology.readers import text_table


@pytest.mark.parametrize(
    "text",
    [
        "0, 1\n1, 2\n",
        "from;to;weight\na;b;1.5\nb;c;2\n",
        "0 1 {}\n1 2 {}\n",
        "a b {'weight': 0.5}\nb c {}\nc d {'kind': 'x, y'}\n",
    ],
)
def test_both_ways_give_one_table(text):
    fast, slow = (
        text_table._parse_nearly_uniform_rows(text),
        text_table._parse_general(text, "file"),
    )
    assert (fast.columns, fast.extras) == (slow.columns, slow.extras)
    assert (fast.separator, list(fast.lines)) == (slow.separator, list(slow.lines))


@pytest.mark.parametrize(
    "text",
    ["0;1;1,5\n", "0;1\n1, 2\n", "0 1\n1 2 {}\n", "0;;1\n", "a b, c\n", "0;1;#NV\n"],
)
def test_anything_else_is_read_line_by_line(text):
    assert text_table._parse_nearly_uniform_rows(text) is None
