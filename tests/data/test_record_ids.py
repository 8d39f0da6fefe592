"""A number in a request means what the user declared, and ids stay distinct."""

import numpy as np
import pandas as pd
import pytest
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset

from dfl_unlearn import (
    ForgetRequest,
    PeerData,
    commit_outcome,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.data.record_lookup import record_warnings
from dfl_unlearn.data.source_records import id_text
from dfl_unlearn.errors import DataError, InvalidForgetSetError

X, Y = torch.arange(40.0)[:, None], torch.arange(40) % 2
WHOLE, TEST = TensorDataset(X, Y), (-X[1:5], Y[1:5])
ORDER = np.random.default_rng(0).permutation(40)
ROWS = np.split(ORDER, [5, 13, 24])
SLICES = [(X[rows], Y[rows]) for rows in ROWS]


def named_inputs(data, ids):
    mask = ForgetRequest.records(ids).mask(data)
    return sorted(data.store.inputs[mask, 0].tolist())


def from_table(columns, **options):
    table = pd.DataFrame({"x": np.arange(40.0), "y": Y.numpy(), **columns})
    options = {"peers": 2, "test_share": 0, "statistics": "none"} | options
    return PeerData.from_table(table, "y", features=["x"], **options)


@pytest.mark.parametrize(
    "peers",
    [
        SLICES,
        [Subset(WHOLE, rows) for rows in ROWS],
        [Subset(TensorDataset(X, Y), rows) for rows in ROWS],
        [DataLoader(Subset(WHOLE, rows), 3, shuffle=True) for rows in ROWS],
    ],
)
def test_declared_ids_name_their_samples(peers):
    ids = [torch.from_numpy(rows // 2) for rows in ROWS]
    data = PeerData.from_datasets(peers, TEST, ids=ids)
    assert named_inputs(data, [3, 10]) == [6, 7, 20, 21]
    assert record_warnings(data, ["3"]) == ()
    with pytest.raises(InvalidForgetSetError, match=r"data\.ids, got the unknown '25'"):
        named_inputs(data, [25])


def test_ids_follow_the_names_of_peers():
    peers = {"b": SLICES[0], "a": SLICES[1], "relay": (X[:0], Y[:0])}
    ids = {"relay": [], "a": ROWS[1], "b": ROWS[0]}
    data = PeerData.from_tensors(peers, TEST, ids=ids).arranged(["a", "relay", "b"])
    assert named_inputs(data, ORDER[3:7]) == sorted(ORDER[3:7])


@pytest.mark.parametrize(
    ("ids", "message"),
    [
        ([1, 2, 3, 4], "one list for each"),
        ({"a": [1, 2], "b": [2, 3]}, "one list for each"),
        ([[1, 2], [3]], r"ids\[1\]: must list 2"),
        ([[1, 2], {2, 3}], "got a set"),
        ([[1, 2], [2, None]], "got None"),
        ([[1, 2], pd.Series([2, 2**24 + 1], dtype="float32")], "exact integers"),
        ([["a", "b"], ["b", "a "]], "must differ as text"),
        ([[1, 2], [3, 4]], "several subsets"),
    ],
)
def test_ids_that_do_not_fit_the_samples_are_refused(ids, message):
    peers = [Subset(WHOLE, [0, 1]), Subset(WHOLE, [1, 2])]
    with pytest.raises(DataError, match=message):
        PeerData.from_datasets(peers, TEST, ids=ids)


def test_ids_are_refused_for_a_sampler_whose_order_is_lost():
    with pytest.raises(DataError, match="give Subset"):
        PeerData.from_datasets([DataLoader(WHOLE, sampler=[5, 2])], TEST, ids=[[5, 2]])


@pytest.mark.long
def test_ids_survive_erasure_deleted_samples_and_a_join(tmp_path):
    def load(parts):
        peers = [(X[rows] % 4, Y[rows]) for rows in parts]  # many equal samples
        ids = [[f"person-{row:02}" for row in rows] for rows in parts]
        return PeerData.from_tensors(peers, TEST, ids=ids)

    run = simulate("ring", load(ROWS), "logistic", rounds=2, folder=tmp_path / "run")
    request = ForgetRequest.records(["person-07", "person-30"])
    commit_outcome(unlearn(run, request, "retrain")).erase()
    files = [path for path in run.folder.rglob("*") if path.is_file()]
    assert not any(b"person-07" in path.read_bytes() for path in files)
    rest = load([rows[~np.isin(rows, [7, 30])] for rows in ROWS])
    run = load_run(run.folder, data=rest)
    assert run.data.ids[run.data.keep].tolist() == rest.ids.tolist()
    ids = {"ids": ["new", "person-11"], "forgotten_ids": ["person-07", "person-30"]}
    run.join((X[8:10], Y[8:10]), neighbors=[0], **ids)
    assert named_inputs(load_run(run.folder, data=rest).data, "person-11") == [3, 9]


def test_copies_of_forgotten_samples_without_ids_do_not_join(tmp_path):
    shared = X[ROWS[0][:1]], Y[ROWS[0][:1]]
    second = tuple(map(torch.cat, zip(SLICES[1], shared, strict=True)))
    data = PeerData.from_tensors([SLICES[0], second, *SLICES[2:]], TEST)
    run = simulate("path", data, "logistic", rounds=2, learning_rate=0.01)
    outcome = unlearn(run.save(tmp_path), ForgetRequest.whole_peer(0), "retrain")
    commit_outcome(outcome)
    run = load_run(tmp_path, data=data)
    # Peer 1 retains a copy of the first sample, and the last one is new.
    inputs, labels = torch.cat([SLICES[0][0][:3], X[:1] + 0.5]), SLICES[0][1][:4]
    with pytest.raises(DataError, match=r"copies at the positions 1, 2; leave"):
        run.join((inputs, labels), neighbors=[1])
    run = run.join((inputs[[0, 3]], labels[[0, 3]]), neighbors=[1])
    run = run.join((inputs, labels), neighbors=[1], forgotten_ids=[])
    assert run.data.retained.tolist() == [0, 9, 11, 16, 2, 4]
    run = commit_outcome(unlearn(run, ForgetRequest.samples(2, [0]), "retrain"))
    first, second = run.erase().receipt.split("\n- r1")
    assert "no later join has brought the forgotten samples back" in first
    assert "peers 4, 5 joined" in first
    assert "later join" not in second


def test_numbers_that_count_joined_samples_are_pointed_out():
    (warning,) = record_warnings(PeerData.from_tensors(SLICES, TEST), ["3"])
    assert "ids=" in warning
    subsets = PeerData.from_datasets([Subset(WHOLE, rows) for rows in ROWS], TEST)
    assert record_warnings(subsets, ["3"]) == ()


@pytest.mark.parametrize(
    ("name", "values", "warns"),
    [
        ("patient_id", ORDER // 4, True),
        ("CaseID", ORDER // 4, True),
        ("mrn", ORDER + 1.0, True),
        ("mrn", ORDER.astype(str), True),
        ("Unnamed: 0", np.arange(1, 41), True),
        ("id", np.arange(40), False),
        ("acid", ORDER // 4, False),
        ("weight", ORDER / 3, False),
    ],
)
def test_an_undeclared_id_column_is_pointed_out(name, values, warns):
    warnings = record_warnings(from_table({name: values}), ["3"])
    assert ["id=" in text for text in warnings] == [True] * warns


def test_a_peer_column_is_no_id_column():
    data = from_table({"site_id": ORDER % 3}, peer="site_id", peers=None)
    assert record_warnings(data, ["3"]) == ()


@pytest.mark.parametrize("options", [{}, {"id": "code"}])
@pytest.mark.parametrize("marked", [[], [3, 11]])
@pytest.mark.parametrize("convert", [np.uint8, list, torch.tensor, pd.Series])
def test_a_mask_of_zeros_and_ones_is_refused(options, marked, convert):
    mask = np.isin(np.arange(40), marked).astype(float)
    with pytest.raises(InvalidForgetSetError, match="look like a mask"):
        named_inputs(from_table({"code": ORDER // 4}, **options), convert(mask))


def test_zero_and_one_remain_positions_and_ids():
    data = from_table({})
    assert named_inputs(data, [0, 1]) == named_inputs(data, [1, 0, 1]) == [0, 1]
    assert record_warnings(data, ["0", "1"]) == ()
    assert "flatnonzero" in record_warnings(data, ["1", "0", "1"])[0]
    codes = np.arange(40) // 4
    assert named_inputs(from_table({"code": codes}, id="code"), codes[:8]) == [
        *range(8)
    ]


def test_different_binary_ids_stay_different():
    assert len({id_text(k.to_bytes(2, "big")) for k in range(2**16)}) == 2**16
    ids = [b"e\xa1" + bytes([128 + k]) for k in range(40)]
    data = from_table({"code": ids}, id="code")
    assert named_inputs(data, ids[5]) == named_inputs(data, "bytes:65a185") == [5]


def test_binary_ids_keep_the_split_and_hashes_of_stored_runs():
    ids = [bytes([65 + k // 2, 128 + k]) for k in range(40)]
    now, stored = (
        from_table({"code": codes}, id="code", test_share=0.2, split="stratified")
        for codes in (ids, [each.decode(errors="replace") for each in ids])
    )
    assert now.fingerprint() == stored.fingerprint()
    assert now.records.checksums.tolist() == stored.records.checksums.tolist()


@pytest.mark.long
def test_equal_rows_keep_their_binary_ids_in_an_edited_table(tmp_path):
    ids = [bytes([128 + k]) for k in range(40)]
    table = pd.DataFrame({"code": ids, "x": ORDER % 3, "y": ORDER % 2})
    options = {"id": "code", "peers": 2, "test": table[["x", "y"]]}
    data = PeerData.from_table(table, "y", **options)
    run = simulate("complete", data, "logistic", rounds=1, folder=tmp_path / "run")
    commit_outcome(unlearn(run, ForgetRequest.records(ids[0]), "retrain")).erase()
    rest = load_run(
        run.folder, data=PeerData.from_table(table[1:], "y", **options)
    ).data
    assert rest.ids[rest.keep].tolist() == data.ids[data.origin > 0].tolist()


def test_a_table_says_if_it_reads_two_spellings_as_one_id(caplog):
    from_table({"code": ["a", "b"] * 20}, id="code")
    assert "one record" not in caplog.text
    from_table({"code": ["a", "a ", "b", "c"] * 10}, id="code")
    assert "one record" in caplog.text


def test_a_split_by_id_gives_every_peer_an_equal_share():
    rows = np.arange(4000)
    table = pd.DataFrame({"x": np.sin(rows), "y": rows % 2, "person": rows})
    data = PeerData.from_table(table, "y", id="person", split="by_id", peers=8)
    # A peer's size is binomial with mean 400 and standard deviation 19.
    assert np.abs(data.sizes - 400).max() < 5 * 19, data.sizes
