"""Rows of one's own: tables, lists and PyTorch data sets are taken as they are."""

import random

import numpy as np
import pandas as pd
import pytest
import torch
from scipy.sparse import csr_matrix
from torch.utils.data import (
    DataLoader,
    IterableDataset,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    random_split,
)
from torchvision import transforms
from torchvision.datasets import CIFAR10, MNIST, FakeData

from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.formats import tensor_conversion
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.errors import DataError, ResourceError

X = torch.arange(24.0).reshape(12, 2)
Y = torch.arange(12) % 3
ROWS = TensorDataset(X, Y)


class Items:
    """A data set as tutorials write it: no tensors, only ``__getitem__``."""

    def __init__(self, item, count=6):
        self.item, self.count = item, count

    def __len__(self):
        return self.count

    def __getitem__(self, row):
        if row >= self.count:
            raise IndexError
        return self.item(row)


class Set(Items, torch.utils.data.Dataset):
    pass


# --- tables and lists --------------------------------------------------------------


def test_frames_are_taken_and_their_columns_put_into_one_order():
    one = pd.DataFrame({"a": [0.1, 0.2, 0.3], "b": [1, 2, 3], "y": [0, 1, 0]})
    other = one[["b", "y", "a"]] * 10
    other["y"] = ["0", "1", "1"]
    data = PeerData.from_tensors(
        [(one[["a", "b"]], one["y"]), (other[["b", "a"]], other["y"].astype(int))],
        test=(one[["a", "b"]], one[["y"]]),
    )
    expected = [[0.1, 1], [0.2, 2], [0.3, 3], [1, 10], [2, 20], [3, 30]]
    np.testing.assert_allclose(data.store.inputs.numpy(), expected)
    assert data.store.labels.tolist() == [0, 1, 0, 0, 1, 1]


def test_a_single_column_and_text_labels_are_taken():
    frame = pd.DataFrame({"a": [1, 2, 3], "y": pd.Categorical(["no", "yes", "no"])})
    data = PeerData.from_tensors([(frame["a"], frame["y"])], (frame["a"], frame["y"]))
    assert data.store.inputs.shape == (3, 1)
    assert data.classes == ("no", "yes")


@pytest.mark.parametrize(
    ("column", "message"),
    [
        (
            ["x", "y", "z"],
            r"peer 0: column 'c' must hold numbers, got 'x'.*get_dummies",
        ),
        (
            pd.to_datetime(["2024-01-02"] * 3),
            "column 'c' must .* got Timestamp",
        ),
        ([1.0, None, 2.0], "peer 0, sample 1: feature 1 is NaN"),
        (pd.array([1, 2, None], dtype="Int64"), "peer 0, sample 2: feature 1 is NaN"),
    ],
)
def test_columns_that_are_no_numbers_are_named(column, message):
    frame = pd.DataFrame({"a": [0.1, 0.2, 0.3], "c": column})
    with pytest.raises(DataError, match=message):
        PeerData.from_tensors([(frame, [0, 1, 0])], (frame, [0, 1, 0]))


def test_frames_that_do_not_belong_together_are_refused():
    frame = pd.DataFrame({"a": [1.0, 2.0, 3.0], "y": [0, 1, 1]})
    turned = frame["y"].sort_values(ascending=False)
    with pytest.raises(DataError, match=r"peer 0: rows .* in one order"):
        PeerData.from_tensors([(frame[["a"]], turned)], (frame[["a"]], frame["y"]))
    other = frame.rename(columns={"a": "b"})
    with pytest.raises(DataError, match=r"peer 1: .* same columns .*'a', 'b'"):
        PeerData.from_tensors(
            [(frame[["a"]], frame["y"]), (other[["b"]], other["y"])],
            (frame[["a"]], frame["y"]),
        )
    with pytest.raises(DataError, match=r"peer 0: .*PeerData\.from_table"):
        PeerData.from_tensors([frame], frame)


def test_lists_of_numbers_are_taken():
    data = PeerData.from_tensors([([[1, 2], [3, 4]], [0, 1])], ([[5, 6]], [1]))
    assert data.store.inputs.tolist() == [[1, 2], [3, 4]]
    assert data.store.inputs.dtype == torch.float32
    rows = [np.array([1.0, 2.0]), np.array([3.0, 4.0])]
    data = PeerData.from_tensors([(rows, [0, 1])], (rows, [0, 1]))
    assert data.store.inputs.tolist() == [[1, 2], [3, 4]]


def test_sparse_and_masked_arrays_are_taken_for_what_they_say():
    counts = csr_matrix([[0, 2.0], [1, 0]])
    data = PeerData.from_tensors([(counts, [0, 1])], (counts, [0, 1]))
    assert data.store.inputs.tolist() == [[0, 2], [1, 0]]
    masked = np.ma.array([[1.0, 2], [3, 4]], mask=[[0, 0], [0, 1]])
    with pytest.raises(DataError, match="sample 1: feature 1 is NaN"):
        PeerData.from_tensors([(masked, [0, 1])], (masked, [0, 1]))


def test_one_data_set_for_all_peers_is_split_on_request():
    with pytest.raises(DataError, match=r"peers: .* got one TensorDataset; split it"):
        PeerData.from_datasets(ROWS, test=ROWS)
    data = PeerData.load(Dataset.of(ROWS, ROWS), peers=4)
    assert sorted(data.origin) == list(range(12))
    assert (data.n, data.num_classes, data.labels_counted) == (4, 3, True)


def test_peers_may_have_names():
    rows = {"ann": (X[:4], Y[:4]), "bob": (X[4:], Y[4:])}
    data = PeerData.from_tensors(rows, tests={"bob": (X[:2], Y[:2]), "ann": (X, Y)})
    assert data.peer_names == ("ann", "bob")
    assert [len(batch) for batch in data.own_tests] == [12, 2]
    with pytest.raises(DataError, match=r"tests: .* names.*'eve'"):
        PeerData.from_tensors(rows, tests={"ann": (X, Y), "bob": (X, Y), "eve": (X, Y)})


# --- PyTorch ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "wrapped",
    [
        lambda rows: rows,
        lambda rows: DataLoader(rows, batch_size=5, shuffle=True, drop_last=True),
        lambda rows: Subset(Subset(ROWS, range(2, 12)), [k - 2 for k in rows.indices]),
        lambda rows: DataLoader(ROWS, sampler=SubsetRandomSampler(rows.indices)),
        lambda rows: Set(lambda k: rows[k], len(rows)),
        list,
        lambda rows: Set(lambda k: {"x": rows[k][0], "label": rows[k][1]}, len(rows)),
        lambda rows: Set(lambda k: (rows[k][0].numpy(), int(rows[k][1])), len(rows)),
    ],
    ids=["subset", "loader", "nested", "sampler", "items", "list", "dicts", "arrays"],
)
def test_data_sets_give_the_rows_of_their_tensors(wrapped):
    parts = [Subset(ROWS, [2, 5, 7]), Subset(ROWS, [3, 4, 8, 11])]
    data = PeerData.from_datasets([wrapped(part) for part in parts], test=ROWS)
    rows = [2, 5, 7, 3, 4, 8, 11]
    assert torch.equal(data.store.inputs, X[rows])
    assert torch.equal(data.store.labels, Y[rows])
    assert data.sizes.tolist() == [3, 4]
    assert data.num_classes == 3


def test_a_random_split_keeps_its_rows():
    parts = random_split(ROWS, [5, 7], generator=torch.Generator().manual_seed(0))
    data = PeerData.from_tensors(parts, ROWS)
    assert torch.equal(data.store.inputs, X[[*parts[0].indices, *parts[1].indices]])


def test_pictures_are_read_with_their_transforms():
    fake = {"size": 6, "image_size": (3, 5, 4), "num_classes": 2}
    plain = FakeData(**fake)
    data = PeerData.from_datasets([plain], test=plain)
    assert data.store.inputs.dtype == torch.uint8
    assert data.store.inputs.shape == (6, 3, 5, 4)
    scaled = FakeData(**fake, transform=transforms.ToTensor())
    floats = PeerData.from_datasets([scaled], test=scaled)
    torch.testing.assert_close(floats.store.inputs, data.store.inputs / 255)


def test_a_data_set_says_how_many_classes_there_are():
    rows = Set(lambda k: (X[k], 1), 4)
    rows.classes = ["cat", "dog", "emu"]
    data = PeerData.from_datasets([Subset(rows, [0, 1])], test=Subset(rows, [2]))
    assert data.num_classes == 3
    assert data.classes == ("cat", "dog", "emu")
    assert data.store.labels.tolist() == [1, 1]
    assert not data.labels_counted
    rows.target_transform = abs  # labels may be others than the names are about
    assert PeerData.from_datasets([rows], test=rows).classes is None


def test_random_transforms_are_applied_once_and_that_is_said(caplog):
    source = random.Random(0)
    noisy = Set(lambda k: (X[k] + source.random(), int(Y[k])))
    data = PeerData.from_datasets([noisy], test=ROWS)
    assert "peer 0: items differ between reads" in caplog.text
    assert torch.equal(data.local(0).inputs, data.store.inputs)
    caplog.clear()
    PeerData.from_datasets([Set(lambda k: (X[k], int(Y[k])))], test=ROWS)
    assert not caplog.records


def test_a_loader_with_its_own_collation_is_heard():
    def pairs(items):
        return torch.stack([x * 2 for x, _ in items]), [int(y) for _, y in items]

    data = PeerData.from_datasets([DataLoader(ROWS, collate_fn=pairs)], test=ROWS)
    assert torch.equal(data.store.inputs, 2 * X)
    assert torch.equal(data.store.labels, Y)


class Endless(IterableDataset):
    def __iter__(self):
        yield X[0], 0


@pytest.mark.parametrize(
    ("given", "message"),
    [
        (Endless(), "must have a length"),
        (Set(lambda k: (X[k], 0, 1)), "pairs .*, got 3 parts"),
        (Set(lambda k: X[k]), "pairs .*, got Tensor"),
        (
            Set(lambda k: (torch.zeros(k + 1), 0)),
            r"sample 1: .* \(1,\) .* \(2,\)",
        ),
        (Set(lambda k: ("a text", 0)), "sample 0: input must be numbers"),
        (Subset(ROWS, []), "at least one sample"),
        (
            DataLoader(ROWS, sampler=WeightedRandomSampler([1.0] * 12, 12)),
            "WeightedRandomSampler; give the dataset",
        ),
    ],
)
def test_data_sets_that_cannot_be_read_are_refused(given, message):
    with pytest.raises(DataError, match=f"peer 0.*{message}"):
        PeerData.from_datasets([given], test=ROWS)


def test_too_many_rows_are_refused_before_they_are_read(monkeypatch):
    read = []

    def item(row):
        read.append(row)
        return torch.zeros(1000, 1000), 0

    monkeypatch.setattr(tensor_conversion, "_SHARE", 0.0)
    with pytest.raises(
        ResourceError, match=r"peer 0: 6000012 samples need 2\.4e\+04 GB"
    ):
        PeerData.from_datasets([Set(item, 10**6), Set(item, 5 * 10**6)], test=ROWS)
    assert read == [0]


# --- a test set per peer -------------------------------------------------------------


def test_each_peer_may_have_its_own_test_rows():
    peers = [Subset(ROWS, [0, 1, 2]), Subset(ROWS, [3, 4])]
    own = [Subset(ROWS, [5, 6]), Subset(ROWS, [7, 8, 9])]
    data = PeerData.from_datasets(peers, test=own)
    assert torch.equal(data.test.inputs, X[5:10])
    assert [batch.labels.tolist() for batch in data.own_tests] == [[2, 0], [1, 2, 0]]
    both = PeerData.from_datasets(peers, test=ROWS, tests=own)
    assert len(both.test) == 12
    assert torch.equal(both.own_tests[1].inputs, X[7:10])
    arrays = [(X[5:7], Y[5:7]), (X[7:10], Y[7:10])]
    pairs = PeerData.from_tensors(peers, test=arrays)
    assert pairs.fingerprint() == data.fingerprint()


def test_own_test_rows_are_carried_on_and_belong_to_the_fingerprint():
    peers = [(X[:4], Y[:4]), (X[4:8], Y[4:8])]
    plain = PeerData.from_tensors(peers, test=(X[8:], Y[8:]))
    data = PeerData.from_tensors(
        peers, test=(X[8:], Y[8:]), tests=[(X[8:9], Y[8:9]), (X[9:], Y[9:])]
    )
    assert plain.own_tests is None
    assert plain.fingerprint() != data.fingerprint()
    later = data.without(ForgetRequest.samples(0, indices=[0]))
    assert later.own_tests is data.own_tests
    assert [len(batch) for batch in data.pooled().own_tests] == [4]
    waves = data.with_features("random", width=5)
    assert [batch.inputs.shape for batch in waves.own_tests] == [(1, 6), (3, 6)]


def test_own_test_rows_that_do_not_fit_are_refused():
    peers = [(X[:4], Y[:4]), (X[4:8], Y[4:8])]
    three = [Subset(ROWS, [k]) for k in range(3)]
    with pytest.raises(DataError, match=r"tests: must have 2 entries.* got 3"):
        PeerData.from_tensors(peers, test=three)
    with pytest.raises(DataError, match=r"tests: must have 2 entries.* got 1"):
        PeerData.from_tensors(peers, tests=[(X, Y)])
    with pytest.raises(DataError, match=r"tests\[1\]: inputs must have the shape"):
        PeerData.from_tensors(peers, (X, Y), tests=[(X, Y), (X[:, :1], Y)])
    with pytest.raises(DataError, match="test: must be samples that no peer trains"):
        PeerData.from_tensors(peers)


# --- pictures of torchvision --------------------------------------------------------


def pictures(kind, shape, transform):
    """A data set of torchvision over random pictures, without its files."""
    source = kind.__new__(kind)
    source.transform, source.target_transform = transform, None
    draw = np.random.default_rng(0)
    source.data = draw.integers(0, 256, size=(20, *shape), dtype=np.uint8)
    source.targets = [k % 10 for k in range(20)]
    if len(shape) == 2:
        source.data = torch.from_numpy(source.data)
        source.targets = torch.tensor(source.targets)
    else:
        source.classes = list("abcdefghij")
    return source


TO_TENSOR = transforms.ToTensor()
STEPS = {
    "none": None,
    "tensor": TO_TENSOR,
    "normal": transforms.Compose([TO_TENSOR, transforms.Normalize([0.13], [0.31])]),
    "own": transforms.Compose([TO_TENSOR, lambda x: x.flip(-1)]),
}


@pytest.mark.parametrize("steps", STEPS)
@pytest.mark.parametrize(("kind", "shape"), [(MNIST, (6, 5)), (CIFAR10, (6, 5, 3))])
def test_pictures_read_together_are_those_read_one_by_one(kind, shape, steps):
    source = pictures(kind, shape, STEPS[steps])
    rows = [3, 17, 5]
    data = PeerData.from_datasets([Subset(source, rows)], test=source)
    for at, row in enumerate(rows):
        picture, label = source[row]
        expected = np.asarray(picture)
        if steps == "none" and expected.ndim == 3:
            expected = expected.transpose(2, 0, 1)
        np.testing.assert_array_equal(data.store.inputs[at].numpy(), expected)
        assert data.store.labels[at] == label
    assert data.num_classes == 10


def test_pictures_of_a_reader_of_its_own_are_read_by_it():
    class Negative(MNIST):
        def __getitem__(self, row):
            return 255 - self.data[row], int(self.targets[row])

    source = pictures(Negative, (6, 5), None)
    data = PeerData.from_datasets([source], test=source)
    assert torch.equal(data.store.inputs, 255 - source.data)
