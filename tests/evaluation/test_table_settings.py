"""Frames and printed summaries keep different settings apart."""

from dfl_unlearn.evaluation.tables.metric_table import ResultsTable


def row(value, **changes):
    return {
        "case": "",
        "world": "after",
        "protocol": "newton-fisher",
        "request": "r0",
        "round": 50,
        "peer": -1,
        "hop": -1,
        "set": "",
        "metric": "epsilon-spent",
        "value": value,
        "unit": "",
        "seed": 0,
    } | changes


def table(*rows):
    return ResultsTable(rows=rows)


def test_frames_have_further_columns_where_rows_need_them():
    plain = table(row(1.0, settings="epsilon=1", run="rounds=5"))
    assert plain.frame.shape[1] == 12
    both = ResultsTable.concat([plain, table(row(2.0, settings="epsilon=2"))])
    assert list(both.frame.columns[12:]) == ["settings", "run"]
    assert list(both.frame["settings"]) == ["epsilon=1", "epsilon=2"]
    named = table(row(1.0, peer=2, hop=0, name="bob"))
    assert list(named.frame["name"]) == ["bob"]


def test_the_printed_summary_keeps_settings_apart():
    t = table(
        row(0.01, settings="epsilon=0.01"),
        row(100.0, settings="epsilon=100"),
        row(7.0, protocol="rr-du"),
    )
    assert [(line.settings, line.after) for line in t.summary()] == [
        ("epsilon=0.01", 0.01),
        ("epsilon=100", 100.0),
        ("", 7.0),
    ]
    assert "newton-fisher epsilon=100, request r0, seed 0" in str(t)


def test_the_printed_summary_numbers_what_nothing_tells_apart():
    lines = table(row(0.01), row(100.0)).summary()
    assert [(line.settings, line.after) for line in lines] == [
        ("", 0.01),
        ("(2)", 100.0),
    ]


def test_the_worst_peer_is_named():
    t = table(
        *(row(v, peer=i, hop=i, name=n) for i, v, n in [(0, 1.0, "a"), (1, 2.0, "bob")])
    )
    assert "2 (peer bob)" in str(t)
