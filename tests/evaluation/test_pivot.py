"""Pivots average replicates and nothing else."""

import pytest

from dfl_unlearn.errors import InvalidArgumentError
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


def cells(frame, name="epsilon-spent"):
    """Column -> value of one row."""
    return frame.loc[name].to_dict()


def test_settings_of_one_protocol_have_a_column_each():
    low, high = "epsilon=0.01 damping=0.1", "epsilon=100 damping=0.1"
    t = table(row(0.01, settings=low), row(100.0, settings=high))
    assert cells(t.pivot("metric", "protocol")) == {
        "newton-fisher epsilon=0.01": 0.01,
        "newton-fisher epsilon=100": 100.0,
    }
    down = t.pivot("protocol", "metric")["epsilon-spent"]
    assert down["newton-fisher epsilon=100"] == 100.0


def test_settings_are_told_apart_where_no_axis_names_the_protocol():
    t = table(row(1.0, settings="epsilon=1"), row(9.0, settings="epsilon=9"))
    assert cells(t.pivot("metric", "world")) == {
        ("after", "epsilon=1"): 1.0,
        ("after", "epsilon=9"): 9.0,
    }


def test_a_setting_at_its_default_is_said_to_be():
    t = table(row(1.0), row(9.0, settings="damping=0.5"))
    assert list(t.pivot("metric", "protocol")) == [
        "newton-fisher damping=0.5",
        "newton-fisher damping=default",
    ]


def test_seeds_of_each_setting_are_averaged():
    t = table(
        *(
            row(10 * e + seed, seed=seed, settings=f"epsilon={e}")
            for e in (1, 2)
            for seed in (0, 1, 2)
        )
    )
    assert cells(t.pivot("metric", "protocol")) == {
        "newton-fisher epsilon=1": 11.0,
        "newton-fisher epsilon=2": 21.0,
    }


@pytest.mark.parametrize(
    ("column", "one", "other"),
    [
        ("world", "after", "before"),
        ("request", "r0", "r1"),
        ("run", "network=ring rounds=5", "network=torus rounds=5"),
        ("case", "first", "second"),
    ],
)
def test_whatever_differs_in_a_cell_becomes_a_level(column, one, other):
    t = table(row(0.25, **{column: one}), row(0.75, **{column: other}))
    wide = t.pivot("metric", "protocol")
    assert wide.columns.names == ["protocol", column]
    assert sorted(wide.loc["epsilon-spent"]) == [0.25, 0.75]


def test_metrics_are_never_averaged_with_each_other():
    t = table(row(3.0), row(0.5, metric="test-accuracy", set="test", unit="fraction"))
    wide = t.pivot("protocol", "world")
    assert wide.loc["newton-fisher"].to_dict() == {
        ("after", "epsilon-spent"): 3.0,
        ("after", "test-accuracy"): 0.5,
    }


def test_runs_of_other_seeds_and_settings_are_no_replicates():
    t = table(
        row(0.2, seed=0, run="network=ring peers=8"),
        row(0.4, seed=1, run="network=ring peers=8"),
        row(0.9, seed=2, run="network=complete peers=8"),
    )
    assert cells(t.pivot("metric", "protocol")) == {
        ("newton-fisher", "network=complete"): 0.9,
        ("newton-fisher", "network=ring"): pytest.approx(0.3),
    }


def test_values_that_nothing_tells_apart_are_refused_until_they_are_named():
    one, other = table(row(0.01)), table(row(100.0))
    with pytest.raises(InvalidArgumentError, match=r"got 0\.01 and 100 .*concat\(\{"):
        ResultsTable.concat([one, other]).pivot("metric", "protocol")
    named = ResultsTable.concat({"first": one, "second": other})
    assert cells(named.pivot("metric", "case")) == {"first": 0.01, "second": 100.0}


def test_a_row_that_is_there_twice_counts_once():
    twice = table(row(0.0), row(0.0), row(3.0, seed=1))
    assert cells(twice.pivot("metric", "protocol")) == {"newton-fisher": 1.5}


def test_peers_of_one_distance_are_averaged_and_can_be_named():
    peers = [(0, 0, "ann"), (1, 1, "bob"), (2, 1, "cleo")]
    t = table(*(row(float(i), peer=i, hop=hop, name=name) for i, hop, name in peers))
    assert t.pivot("hop", "metric")["epsilon-spent"].to_dict() == {0: 0.0, 1: 1.5}
    assert t.pivot("name", "metric")["epsilon-spent"]["cleo"] == 2.0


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
