"""Contact traces become changing networks, and are not mistaken for edge lists."""

import gzip
import os
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest

from dfl_unlearn import (
    PeerData,
    SimulationConfig,
    errors,
    influence,
    load_contacts,
    load_run,
    load_topology,
    plot,
    simulate,
)

# Six peers on a ring meet in turn, every 20 seconds, with a break after two minutes.
TIMES = [1000 + 20 * k + (600 if k >= 6 else 0) for k in range(24)]
ROWS = [(t, 301 + k % 6, 301 + (k + 1) % 6) for k, t in enumerate(TIMES)]
MINUTES = ("0-1 1-2 2-3", "0-5 3-4 4-5") * 4


def as_date(seconds):
    moment = np.datetime64("2013-06-24T00:00:00") + np.timedelta64(seconds, "s")
    return str(moment).replace("T", " ")


FORMS = {
    "plain": ("", "{t} {i} {j}\n"),
    "tabs and classes": ("", "{t}\t{i}\t{j}\tMED\tNUR\r\n"),
    "header": ("time,i,j\n", "{t},{i},{j}\n"),
    "comment": ("# t i j\n", "{t} {j} {i}\n"),
    "dates": ("timestamp;from;to\n", "{date};{i};{j}\n"),
    "floats": ("", "{t}.0 {i}.0 {j}.0\n"),
}
OTHER_FORMS = {
    "titles": ("# Contacts\n\nTIME,I,J\n,,\n", "{t},{i},{j}\n"),
    "dates among blanks": ("", "{date} {i} {j}\n"),
    "decimal commas": ("", "{t},0 {i} {j}\n"),
    "time last, named": ("source,target,time\n", "{i},{j},{t}\n"),
}


def write(folder, form="plain", rows=ROWS, name="trace.txt"):
    head, line = (FORMS | OTHER_FORMS)[form]
    text = head + "".join(
        line.format(t=t, i=i, j=j, date=as_date(t)) for t, i, j in rows
    )
    data = gzip.compress(text.encode()) if name.endswith(".gz") else text.encode()
    (folder / name).write_bytes(data)
    return folder / name


@pytest.mark.parametrize("name", ["trace.txt", "trace.dat.gz"])
@pytest.mark.parametrize("form", FORMS | OTHER_FORMS)
def test_each_window_is_a_round(form, name, tmp_path):
    topology, schedule = load_contacts(write(tmp_path, form, name=name), window=60)
    assert topology.labels == tuple(str(peer) for peer in range(301, 307))
    assert nx.utils.edges_equal(topology.graph.edges, nx.cycle_graph(6).edges)
    assert schedule.networks == MINUTES


def test_the_order_of_lines_does_not_matter(tmp_path):
    assert load_contacts(write(tmp_path, rows=ROWS[::-1]), window=60)[1].networks == (
        MINUTES
    )


def test_empty_windows_are_kept_on_request(tmp_path):
    _, schedule = load_contacts(write(tmp_path), window=60, keep_empty=True)
    assert schedule.networks == (*MINUTES[:2], *[""] * 10, *MINUTES[2:])
    assert np.array_equal(schedule.at(5).weights.toarray(), np.eye(6))


def test_peers_outside_the_largest_component_can_be_dropped(tmp_path):
    path = write(tmp_path, rows=[(1000, 7, 8), *ROWS])
    with pytest.raises(errors.TopologyError, match="largest_component"):
        load_contacts(path, window=60)
    topology, schedule = load_contacts(path, window=60, largest_component=True)
    assert (topology.n, schedule.networks) == (6, MINUTES)


@pytest.mark.parametrize("form", FORMS)
def test_a_trace_given_as_an_edge_list_is_refused(form, tmp_path):
    with pytest.raises(errors.TopologyError, match=r"'u v'|parallel edges"):
        load_topology(write(tmp_path, form))


@pytest.mark.parametrize("separator", [",", " ", "\t"])
@pytest.mark.parametrize(
    "form", ["%Y/%m/%d", "%d %b %Y", "%d-%b-%Y", "%B %d %Y", "%d %B %Y %H:%M"]
)
def test_unambiguous_dates_are_read(form, separator, tmp_path):
    days = pd.to_datetime(["2024-03-02", "2024-02-28", "2024-03-01"]).strftime(form)
    rows = zip(days, "abc", "bca", strict=True)
    (path := tmp_path / "t.txt").write_text("\n".join(map(separator.join, rows)))
    _, schedule = load_contacts(path, window=86400, keep_empty=True)
    assert schedule.networks == ("1-2", "", "0-2", "0-1")


def test_titles_and_units_around_the_header_are_named(tmp_path):
    text = "Contacts by day\nsrc dst time\nid id s\n1 2 20\n2 3 90\n"
    (path := tmp_path / "t.txt").write_text(text)
    with pytest.warns(UserWarning, match="line [13]: left out") as said:
        _, schedule = load_contacts(path, window=50)
    assert (len(said), schedule.networks) == (2, ("0-1", "1-2"))


@pytest.mark.parametrize("seed", range(20))
def test_edge_lists_with_integer_weights_are_not_traces(seed, tmp_path):
    draws = np.random.default_rng(seed)
    n = int(draws.integers(6, 40))
    graph = [
        nx.complete_graph(n),
        nx.star_graph(2 * n),
        nx.complete_bipartite_graph(n, 5),
        nx.connected_watts_strogatz_graph(n, 4, 0.3, seed=seed),
    ][seed % 4]
    most = [2, 5, n, 100, 3][seed % 5]
    path = tmp_path / "graph.txt"
    path.write_text(
        "".join(f"{v} {u} {draws.integers(1, most + 1)}\n" for u, v in graph.edges)
    )
    assert nx.utils.edges_equal(load_topology(path).graph.edges, graph.edges)


@pytest.mark.parametrize(
    ("text", "options", "message"),
    [
        ("", {}, "must be a contact"),
        ("1 2\n2 3\n", {}, "line 1: must be a contact.*load_topology"),
        ("20 a b\n40 b\n", {}, "line 2: .*two ends"),
        ("0\u00a0a\u00a0b\n20 a b\n", {}, "line 1: .*a title or a complete row"),
        ("20 a b\nnoon b c\n", {}, "line 2: .*ISO 8601"),
        ("980;a;b\n1.000;b;c\n", {}, "line 2: .*thousands"),
        ("01/02/2024 a b\n03/02/2024 b c\n", {}, "line 1: .*ISO 8601"),
        ("x 1 2\n20 2 3\n40 1 3\n", {}, "line 1: .*as numbers"),
        ("20 a b\n", {"window": 0}, "window"),
        ("0 a b\n1e15 a b\n", {"keep_empty": True}, "window: .*longer window"),
    ],
)
def test_bad_input_is_named(text, options, message, tmp_path):
    (tmp_path / "trace.txt").write_text(text)
    with pytest.raises(errors.DflUnlearnError, match=message):
        load_contacts(tmp_path / "trace.txt", **{"window": 60, **options})


NAMED_ROWS = [("20", "Ann", "T"), ("40", "T", "Cy"), ("60", "Cy", "Ann")]


def named_trace(folder, first, header, separator=",", order=(0, 1, 2)):
    rows = [*[("time", "source", "target")] * header, *first, *NAMED_ROWS]
    lines = [separator.join(row[k] for k in order) for row in rows]
    (folder / "trace.csv").write_text("\n".join(lines))
    return folder / "trace.csv"


@pytest.mark.parametrize("header", [0, 1])
@pytest.mark.parametrize(
    "layout", [(",", (0, 1, 2)), (" ", (0, 1, 2)), (";", (1, 2, 0))]
)
def test_a_first_contact_without_a_time_is_no_header(layout, header, tmp_path):
    for first in [("", "Ann", "Dov"), ("09:30", "Dov", "Cy"), ("n/a", "T", "Dov")]:
        path = named_trace(tmp_path, [first], header, *layout)
        table = pd.read_csv(path, sep=layout[0], header=0 if header else None)
        assert len(table) == 4
        with pytest.raises(errors.TopologyError, match=f"line {1 + header}: .*Dov"):
            load_contacts(path, window=50)


def test_a_line_that_may_be_a_header_is_named(tmp_path):
    path = named_trace(tmp_path, [("when", "who", "whom")], header=0)
    with pytest.warns(UserWarning, match="line 1: left out 'when who whom'"):
        topology, _ = load_contacts(path, window=50)
    graph = nx.from_pandas_edgelist(pd.read_csv(path), "who", "whom")
    edges = [[topology.labels[i] for i in edge] for edge in topology.edges]
    assert nx.utils.edges_equal(map(tuple, edges), graph.edges)


def test_a_header_may_share_names_with_peers(tmp_path):
    (tmp_path / "trace.txt").write_text("Contacts of i\nt i j\n20 i j\n90 j k\n")
    with pytest.warns(UserWarning, match="line 1: left out"):
        _, schedule = load_contacts(tmp_path / "trace.txt", window=50)
    assert schedule.networks == ("0-1", "1-2")


def test_compressed_files_are_limited_and_checked(tmp_path):
    path = write(tmp_path, rows=ROWS * 100, name="trace.txt.gz")
    with pytest.raises(errors.InputTooLargeError, match="when decompressed"):
        load_contacts(path, window=60, max_bytes=2 * path.stat().st_size)
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(errors.InputFileError, match="complete gzip file"):
        load_topology(path)


def test_the_run_opens_without_the_trace(tmp_path):
    topology, schedule = load_contacts(path := write(tmp_path), window=60)
    config = SimulationConfig.plain(rounds=9, schedule=schedule)
    data = PeerData.load("digits", peers=6)
    simulate(topology, data, "logistic", config, folder=tmp_path / "run")
    path.unlink()
    assert load_run(tmp_path / "run").schedule.networks == MINUTES


@pytest.mark.data
def test_the_workplace_trace_runs_with_92_peers(tmp_path):
    path = Path(os.environ.get("DFL_UNLEARN_DATA", ""), "contacts")
    path /= "workplace_2013_tij.txt"
    if not path.is_file():
        pytest.skip("needs contacts/workplace_2013_tij.txt in DFL_UNLEARN_DATA")
    topology, schedule = load_contacts(path, window=3600)
    assert (topology.n, len(topology.edges)) == (92, 755)
    config = SimulationConfig.plain(rounds=10, schedule=schedule)
    run = simulate(topology, PeerData.load("digits", peers=92), "logistic", config)

    # Influence reaches exactly the peers that a chain of contacts has reached.
    reached = {topology.labels.index("492")}
    for t in range(10):
        edges = schedule.at(t).edges.tolist()
        reached |= {peer for edge in edges if reached & set(edge) for peer in edge}
    assert 1 < len(reached) < 92
    assert set(np.flatnonzero(influence(run, "492").shares()[-1])) == reached
    plot(run, "influence-hops", peer="492").save(tmp_path / "contacts.png")


def meetings(form):
    """Return 60 lines in which five people meet in pairs, one in each minute."""
    pairs = [*nx.complete_graph(["Anna", "Ben", "Carl", "Dora", "Emil"]).edges] * 6
    return "".join(
        form.format(k=k, i=i, j=j, bed=k % 7 + 1) + "\n"
        for k, (i, j) in enumerate(pairs)
    )


@pytest.mark.parametrize("separator", ",;\t")
def test_a_number_sign_within_a_cell_is_part_of_the_name(separator, tmp_path):
    text = "time,source,target\n" + meetings("{k},{i},Bed # {bed}")
    (path := tmp_path / "t.csv").write_text(text.replace(",", separator))
    beds = [x for x in load_contacts(path, window=10)[0].labels if "Bed" in x]
    assert beds == [f"Bed # {k}" for k in range(1, 8)]


@pytest.mark.parametrize(
    "form",
    [
        "2024-03-01 08:{k:02}:00 UTC {i} {j}",
        "2024-03-01 08:{k:02}:00 +0100 {i} {j}",
        "2024-03-01 08:{k:02}:00 pm {i} {j}",
        "2024-03-01 08:{k:02},CET,{i},{j}",
        "{k} ward{bed} {i} {j}",
    ],
)
def test_a_second_column_that_is_no_peer_is_refused(form, tmp_path):
    (path := tmp_path / "t.txt").write_text(meetings(form))
    with pytest.raises(errors.TopologyError, match=r"line 1: .*columns=\(0, 2, 3\)"):
        load_contacts(path, window=600)
    topology, _ = load_contacts(path, window=600, columns=(0, 2, 3))
    assert (topology.n, len(topology.edges)) == (5, 10)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (meetings("{k} {i} Bed {bed}"), 1),
        (meetings("{k} {i} Bed # {bed}"), 1),
        (meetings("2024-03-01,08:{k:02},{i},Bed{bed}"), 1),
        (meetings("{k} {i} {j}") + "60 Ben New York\n", 61),
        (meetings("{k} {i} {j} hall") + "60 Ben Anna big hall\n61 Ben Jo Doe hall", 62),
        ("time,i,j\n" + meetings("{k},{i},{j}") + "60,Ben,Doe, Jo\n", 62),
        ("time i j\n" + meetings("2024-03-01 08:{k:02} UTC {i} {j}"), 2),
    ],
    ids=[
        "beds",
        "numbered beds",
        "clock",
        "blank",
        "blank before more",
        "comma",
        "zone under a header",
    ],
)
def test_a_line_with_more_fields_than_expected_is_refused(text, line, tmp_path):
    (path := tmp_path / "t.txt").write_text(text)
    with pytest.raises(errors.TopologyError, match=f"line {line}: "):
        load_contacts(path, window=10)


@pytest.mark.parametrize(
    ("step", "window", "rounds"),
    [(1, 86400, 60), (1 / 24, 86400, 3), (49 / 24, 60, 60)],
)
def test_a_spreadsheets_days_are_not_taken_for_seconds(step, window, rounds, tmp_path):
    rows = (f"{45352 + k * step:.10f},{k % 5},{(k + 1) % 5}\n" for k in range(60))
    (path := tmp_path / "t.csv").write_text("time,i,j\n" + "".join(rows))
    with pytest.raises(errors.InvalidArgumentError, match=f"window={window}/86400"):
        load_contacts(path, window=window)
    assert len(load_contacts(path, window=window / 86400)[1].networks) == rounds


def test_seconds_since_midnight_are_no_dates(tmp_path):
    rows = (f"{45000 + 20.123 * k:.3f},{k % 5},{(k + 1) % 5}\n" for k in range(60))
    (path := tmp_path / "t.csv").write_text("time,i,j\n" + "".join(rows))
    assert len(load_contacts(path, window=600)[1].networks) == 2


@pytest.mark.parametrize(
    ("header", "columns"),
    [("date,time,i,j\n", None), ("date,time,i,j\n", ("time", "i", "j")), ("", None)],
)
def test_a_date_beside_a_time_of_day_is_to_be_joined(header, columns, tmp_path):
    path = tmp_path / "t.csv"
    path.write_text(header + meetings("2024-03-01,08:{k:02},{i},{j}"))
    with pytest.raises(errors.TopologyError, match="join them") as caught:
        load_contacts(path, window=600, columns=columns)
    assert "columns=" not in str(caught.value)  # the date alone would give one round
    path.write_text(header[5:] + meetings("2024-03-01 08:{k:02},{i},{j}"))
    assert len(load_contacts(path, window=600, columns=columns)[1].networks) == 6


def test_a_date_and_a_time_between_blanks_need_one_name(tmp_path):
    path, rows = tmp_path / "t.txt", meetings("2024-03-01 08:{k:02} {i} {j}")
    path.write_text("date time i j\n" + rows)
    with pytest.raises(errors.TopologyError, match="give each one name"):
        load_contacts(path, window=600)
    path.write_text("time i j\n" + rows)
    assert len(load_contacts(path, window=600)[1].networks) == 6
