"""``rows`` and ``test_rows``: deterministic subsets of any dataset."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pandas as pd
import pytest
import torch

from dfl_unlearn._core.dataclass_parsing import declared_settings
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset, datasets
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError


def numbered(rows: int = 40) -> Dataset:
    """Samples whose input is their index, sorted by class."""
    index = torch.arange(rows)
    batch = TensorBatch(index[:, None].float(), index * 4 // rows)
    return Dataset(train=batch, test=batch, num_classes=4, name="n", source="here")


def indices(batch):
    return batch.inputs[:, 0].long()


def test_subsets_are_nested_and_keep_the_labels():
    parts = [numbered().subset(rows, 1) for rows in range(1, 41)]
    for small, large in pairwise(parts):
        assert set(indices(small.train).tolist()) < set(indices(large.train).tolist())
        assert torch.equal(small.train.labels, indices(small.train) // 10)
        assert (small.num_classes, small.classes) == (4, None)


def test_every_named_peer_keeps_a_sample_and_its_own_samples():
    owner = np.array([0] * 37 + [1, 2, 3])
    whole = replace(numbered(), owner=owner, test_owner=owner, peer_names=(*"abcd",))
    data = PeerData.load(whole.subset(6, 4), peers=4)
    assert data.sizes.tolist() == [3, 1, 1, 1]
    assert np.array_equal(owner[indices(data.store)], data.owner)
    assert [owner[int(indices(test))] for test in data.own_tests] == [0, 1, 2, 3]
    with pytest.raises(InvalidArgumentError, match=r"^rows: must be >= 4, .*got 3"):
        whole.subset(3)


def test_a_users_dataset_gets_the_options(monkeypatch):
    datasets.names()
    monkeypatch.setattr(datasets, "_entries", dict(datasets._entries))
    monkeypatch.setattr("dfl_unlearn.registry.ADDED_NAMES", set())

    @datasets.register("mine")
    def mine(*, size: int = 40) -> Dataset:
        return numbered(size)

    data = PeerData.load("mine", 2, dataset_options={"size": 20, "rows": 8})
    assert (len(data.store), len(data.test)) == (8, 20)
    settings = declared_settings(datasets.get("mine"))
    assert [s.annotation for s in settings.values()] == [int, int | None, int | None]
    datasets.register("own-rows")(numbered)
    assert len(datasets.build("own-rows", rows=80).test) == 80


@pytest.mark.parametrize("option", ["rows", "test_rows"])
@pytest.mark.parametrize("value", [0, 10**6, 0.5, True])
def test_a_bad_size_is_named(option, value):
    with pytest.raises((InvalidArgumentError, InvalidTypeError), match=f"^{option}: "):
        datasets.build("gaussian-classes", **{option: value})


def test_a_data_frame_gives_the_subset_of_its_file(tmp_path):
    frame = pd.DataFrame(
        {"x": np.arange(40) / 4, "y": [0, 1] * 20, "at": [*"abcd"] * 10}
    )
    frame.to_csv(tmp_path / "table.csv", index=False)
    one, other = (
        PeerData.from_table(table, "y", peer="at", rows=9, test_rows=4)
        for table in (frame, tmp_path / "table.csv")
    )
    assert (len(one.store), len(one.test), one.n) == (9, 4, 4)
    assert torch.equal(one.store.inputs, other.store.inputs)


def test_unused_sizes_do_not_enter_the_stored_recipe():
    data = PeerData.load("digits", 2, dataset_options={"rows": None, "test_rows": 5})
    assert data.recipe["dataset_options"] == {"test_rows": 5}
