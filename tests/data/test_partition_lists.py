"""The partition ``lists`` reads index lists as other simulators save them."""

import json

import numpy as np
import pandas as pd
import pytest
import torch

from dfl_unlearn import ForgetRequest, PeerData, load_run, simulate, unlearn
from dfl_unlearn.errors import DataError
from dfl_unlearn.experiment import build_parts, read_experiment, read_stored, to_config

LISTS = [[9, 2, 5], [7, 0, 3]]


def listed(lists, **options):
    return PeerData.load("digits", len(lists), "lists", lists=lists, **options)


@pytest.mark.parametrize(
    "lists",
    [
        LISTS,
        np.array(LISTS),
        torch.tensor(LISTS),
        [list(rows) for rows in torch.tensor(LISTS)],
        {1: LISTS[1], 0: np.array(LISTS[0], float)},
        {"1": LISTS[1], "0": LISTS[0]},
    ],
)
def test_the_order_is_kept_and_stored(lists, tmp_path):
    data = listed(lists)
    assert (data.origin.tolist(), data.peer_names) == ([9, 2, 5, 7, 0, 3], None)
    run = simulate("complete", data, "logistic", rounds=1, folder=tmp_path)
    assert load_run(run.folder).data.origin.tolist() == data.origin.tolist()


def test_sets_are_sorted_and_numbers_are_not_sorted_as_text():
    assert listed([{9, 2, 5}, {7}]).origin.tolist() == [2, 5, 9, 7]
    keys = sorted(map(str, range(12)))
    assert listed({key: [int(key)] for key in keys}).origin.tolist() == [*range(12)]


@pytest.mark.parametrize("names", [("client_2", "client_10"), (1, 2)])
def test_other_keys_name_the_peers(names, tmp_path):
    data = listed({names[1]: LISTS[1], names[0]: LISTS[0]})
    simulate("complete", data, "logistic", rounds=1, folder=tmp_path)
    run = load_run(tmp_path)
    outcome = unlearn(run, ForgetRequest.whole_peer(str(names[1])), "retrain")
    assert run.data.origin[outcome.request.mask(run.data)].tolist() == LISTS[1]


def test_an_experiment_takes_a_table_or_a_json_file(tmp_path):
    (tmp_path / "p.json").write_text(json.dumps(dict(enumerate(LISTS))))
    for lists in (str(tmp_path / "p.json"), {"0": LISTS[0], "1": LISTS[1]}, LISTS):
        tables = {"data": {"partition": {"use": "lists", "lists": lists}}}
        experiment = read_experiment(
            {**tables, "topology": {"use": "complete", "n": 2}}
        )
        again = read_stored(json.loads(json.dumps(to_config(experiment))))
        assert build_parts(again)[1].origin.tolist() == [9, 2, 5, 7, 0, 3]
    (tmp_path / "p.json").write_text("{0: [1]}")
    with pytest.raises(DataError, match="must be a JSON file"):
        PeerData.load("digits", 2, "lists", lists=tmp_path / "p.json")


def test_the_indices_of_a_table_are_its_rows(caplog):
    table = pd.DataFrame({"x": np.arange(40.0), "y": np.arange(40) % 2})
    lists = [range(39, 19, -1), range(20)]
    options = {"peers": 2, "partition": "lists", "partition_options": {"lists": lists}}
    data = PeerData.from_table(table, "y", features=["x"], statistics="none", **options)
    for peer, rows in enumerate(lists):
        trained = [row for row in rows if not data.held_out[row]]
        assert data.local(peer).inputs[:, 0].tolist() == trained
    assert "8 listed rows are held out" in caplog.text


def test_a_run_of_an_earlier_version_stays_sorted(tmp_path):
    run = simulate(
        "complete",
        listed(LISTS, _rules=["sorted-lists"]),
        "logistic",
        rounds=1,
        folder=tmp_path,
    )
    manifest = json.loads((tmp_path / "manifest.json").read_text())
    del manifest["data"]["recipe"]["_rules"]
    manifest |= {"format": 3, "keyed": True}
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    for data in (None, listed(LISTS)):
        opened = load_run(tmp_path, data=data)
        assert opened.data.origin.tolist() == [2, 5, 9, 0, 3, 7]
        copy = opened.save(tmp_path.with_name(f"{tmp_path.name}-{data is None}"))
        assert load_run(copy.folder).data.fingerprint() == run.data.fingerprint()
