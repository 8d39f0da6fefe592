"""A contact trace's time and peers come from its header, an option or their order."""

import itertools

import numpy as np
import pytest

from dfl_unlearn import errors, load_contacts

# Rounds and peers have the same small numbers, and no pair recurs.
PAIRS = [(0, 1), (1, 2), (2, 3), (3, 4), (4, 5), (5, 0), (0, 3), (1, 4), (2, 5), (0, 2)]
PAIRS += [(5, 3), (4, 2)]
CONTACTS = [(k // 3, i, j) for k, (i, j) in enumerate(PAIRS)]
RIGHT = [{frozenset(pair) for pair in PAIRS[k : k + 3]} for k in range(0, 12, 3)]

HEADERS = [
    ("round", "src", "dst"),
    ("timestamp", "source", "target"),
    ("Time (s)", "Sender", "Receiver"),
    ("epoch", "node1", "node2"),
    ("day", "from", "to"),
    ("unix_time", "user_a", "user_b"),
    ("timeSlot", "id1", "id2"),
    ("t", "i", "j"),
    ("round", "s", "t"),
    ("time", "start", "end"),
    ("round_id", "left", "right"),
    ("zeitpunkt", "u", "v"),
]
"""The names of the time and the two peers."""


def write(folder, header, rows, separator=","):
    lines = [separator.join(map(str, row)) for row in (header, *rows) if row]
    (folder / "trace.csv").write_text("\n".join(lines) + "\n")
    return folder / "trace.csv"


def edges_by_round(path, **options):
    topology, schedule = load_contacts(path, window=1, **options)
    names = [int(name) for name in topology.labels]
    return [
        {frozenset((names[i], names[j])) for i, j in schedule.at(t).edges}
        for t in range(len(schedule.networks))
    ]


def reordered(rows, order):
    return [[row[k] for k in order] for row in rows]


@pytest.mark.parametrize("header", HEADERS, ids=",".join)
def test_named_columns_are_found_in_every_order(header, tmp_path):
    shuffled = np.random.default_rng(0).permutation(CONTACTS).tolist()
    for order in itertools.permutations(range(3)):
        names, *rows = reordered([header, *shuffled], order)
        assert edges_by_round(write(tmp_path, names, rows)) == RIGHT


@pytest.mark.parametrize("further", ["weight", "duration_seconds", "id", ""])
def test_a_further_column_is_passed_over_in_every_position(further, tmp_path):
    table = [("round", "a", "b", further)]
    table += [(*contact, 7 + k) for k, contact in enumerate(CONTACTS)]
    for order in itertools.permutations(range(4)):
        names, *rows = reordered(table, order)
        assert edges_by_round(write(tmp_path, names, rows)) == RIGHT


def random_trace(seed):
    """Contacts in some order; for most seeds, rounds have the numbers of peers."""
    draws = np.random.default_rng(seed)
    n, rounds, start = (
        draws.integers(6, 20),
        draws.integers(4, 30),
        [0, 1, 500][seed % 3],
    )
    pairs = [(k, k + 1) for k in range(n - 1)]
    pairs += [draws.choice(n, 2, replace=False) for _ in range(4 * n)]
    rows = [(start + draws.integers(rounds), *pair) for pair in pairs]
    rows = draws.permutation(rows).tolist()
    if seed % 4 < 3:
        rows.sort(key=lambda row: row[seed % 4])
    times = sorted({row[0] for row in rows})
    return rows, [{frozenset(x[1:]) for x in rows if x[0] == t} for t in times]


@pytest.mark.parametrize("seed", range(0, 200, 20))
def test_the_content_never_selects_another_reading(seed, tmp_path):
    for rows, right in map(random_trace, range(seed, seed + 20)):
        assert edges_by_round(write(tmp_path, (), rows)) == right
        time_last = reordered(rows, (1, 2, 0))
        assert edges_by_round(write(tmp_path, ("u", "v", "day"), time_last)) == right
        with pytest.raises(errors.TopologyError, match="columns="):
            edges_by_round(write(tmp_path, (), time_last))


@pytest.mark.parametrize(
    "rows",
    [
        reordered(CONTACTS, (1, 0, 2)),
        [(i, j, 1, 1000 + t) for t, i, j in CONTACTS],
        [(0, 1, 0), (2, 4, 1), (3, 0, 1), (2, 0, 2), (3, 0, 4), (1, 2, 4)],
    ],
    ids=["time between", "a weight before the time", "time last in a few rows"],
)
def test_a_time_in_another_column_is_refused(rows, tmp_path):
    with pytest.raises(errors.TopologyError, match="columns="):
        edges_by_round(write(tmp_path, (), rows))


def test_a_comment_may_name_the_columns_but_prose_does_not(tmp_path):
    shuffled = np.random.default_rng(0).permutation(CONTACTS).tolist()
    path = write(
        tmp_path, ("#src", "dst", "round"), reordered(shuffled, (1, 2, 0)), " "
    )
    assert edges_by_round(path) == RIGHT
    path = write(tmp_path, ("#contacts", "per", "day"), CONTACTS * 2, " ")
    assert edges_by_round(path) == RIGHT


@pytest.mark.parametrize(
    "header",
    [
        ("start", "end", "src", "dst"),
        ("time_start", "time_end", "i", "j"),
        ("day", "hour", "left", "right"),
    ],
    ids=",".join,
)
def test_two_times_are_refused_and_the_named_option_decides(header, tmp_path):
    table = [
        header,
        *((t, 2 * t + k % 2, i, j) for k, (t, i, j) in enumerate(CONTACTS)),
    ]
    columns = (header[0], *header[2:])
    for order in ((0, 1, 2, 3), (2, 3, 0, 1), (2, 1, 3, 0)):
        names, *rows = reordered(table, order)
        path = write(tmp_path, names, rows)
        with pytest.raises(errors.TopologyError, match="columns="):
            load_contacts(path, window=1)
        assert edges_by_round(path, columns=columns) == RIGHT
        assert edges_by_round(path, columns=[*map(names.index, columns)]) == RIGHT


def test_a_weight_is_no_time(tmp_path):
    path = write(tmp_path, ("src", "dst", "weight"), reordered(CONTACTS, (1, 2, 0)))
    with pytest.raises(errors.TopologyError, match=r"column of times.*columns="):
        load_contacts(path, window=1)
    assert edges_by_round(path, columns=("weight", "src", "dst")) == RIGHT


@pytest.mark.parametrize("seed", range(10))
def test_clients_and_servers_keep_the_usual_reading(seed, tmp_path):
    draws = np.random.default_rng(seed)
    rows = [(t, i, 100 + (i + t) % 2) for t in range(6) for i in draws.choice(6, 4)]
    rows += [(6, i, server) for i in range(6) for server in (100, 101)]
    rows.sort(key=lambda row: row[seed % 3])
    right = [{frozenset(x[1:]) for x in rows if x[0] == t} for t in range(7)]
    assert edges_by_round(write(tmp_path, (), rows)) == right


@pytest.mark.parametrize(
    ("columns", "message"),
    [
        (("when", "src", "dst"), "names among.*got .'when'"),
        ((0, 1, 3), "from 0 to 2.*got .0, 1, 3"),
        ((0, 1, 1), "three different"),
        (("round",), "three different"),
        ("round", "columns: must be"),
    ],
)
def test_wrong_columns_are_named(columns, message, tmp_path):
    path = write(tmp_path, HEADERS[0], CONTACTS)
    with pytest.raises(errors.DflUnlearnError, match=message):
        load_contacts(path, window=1, columns=columns)


@pytest.mark.parametrize("order", [(1, 2, 0), (1, 0, 2)])
def test_a_short_trace_whose_time_is_not_first_is_never_misread(tmp_path, order):
    rng = np.random.default_rng(0)
    for _ in range(150):
        n = int(rng.integers(3, 30))
        pairs = [(rng.integers(k), k) for k in range(1, n)]  # a tree
        pairs += [rng.choice(n, 2, replace=False) for _ in range(rng.integers(n))]
        start, span = rng.choice([0, 1, 1000]), rng.choice([2, 5, n, 100])
        times = np.sort(start + rng.integers(span, size=len(pairs)))
        rows = [
            (t, *pair) for t, pair in zip(times, rng.permutation(pairs), strict=True)
        ]
        path = write(tmp_path, (), reordered(rows, order))
        with pytest.raises(errors.TopologyError, match="columns="):
            load_contacts(path, window=1)
    columns = [order.index(k) for k in range(3)]
    assert load_contacts(path, window=1, columns=columns)[0].n == n
