"""Folders, loaders and other libraries' datasets are read as their users mean them."""

from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    Subset,
    TensorDataset,
)
from torchvision.datasets import ImageFolder
from torchvision.transforms import ToTensor

from dfl_unlearn import ForgetRequest, PeerData
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.data.joined_peers import encode_samples
from dfl_unlearn.errors import DataError

FRUITS = ("apple", "lime", "plum")  # red, green and blue
X, Y = torch.arange(24.0).reshape(12, 2), torch.arange(12) % 2
ROWS = TensorDataset(X, Y)


# --- image folders -------------------------------------------------------------------


@pytest.fixture
def folder(tmp_path):
    def make(*fruits, **options):
        root = tmp_path / "-".join(fruits)
        for fruit in fruits:
            (root / fruit).mkdir(parents=True, exist_ok=True)
            colour = tuple(255 * (fruit == each) for each in FRUITS)
            Image.new("RGB", (2, 2), colour).save(root / fruit / "0.png")
        return ImageFolder(root, ToTensor(), **options)

    return make


def assert_named_by_colour(data):
    for batch in (data.store, data.test, *(data.own_tests or ())):
        colours = batch.inputs.mean((2, 3)).argmax(1)
        assert [data.classes[k] for k in batch.labels] == [FRUITS[k] for k in colours]


class Wrapper(torch.utils.data.Dataset):
    def __init__(self, inner, relabel=int):
        self.inner, self.relabel = inner, relabel

    def __len__(self):
        return len(self.inner)

    def __getitem__(self, row):
        image, label = self.inner[row]
        return image, self.relabel(label)


def stacked(items):
    return torch.stack([x for x, _ in items]), [y for _, y in items]


@pytest.mark.parametrize(
    "wrapped",
    [
        lambda rows: rows,
        lambda rows: Subset(rows, [-1, 0]),
        lambda rows: DataLoader(rows, shuffle=True),
        lambda rows: DataLoader(rows, collate_fn=stacked),
        lambda rows: Wrapper(Subset(rows, [-1])),
    ],
    ids=["folder", "subset", "loader", "collated", "wrapper"],
)
def test_folders_that_lack_classes_are_joined_by_name(folder, wrapped):
    sets = [folder("apple", "plum"), folder("lime", "plum"), folder("plum")]
    sets = [wrapped(each) for each in sets]
    data = PeerData.from_datasets(sets, test=wrapped(folder("lime")), tests=sets)
    assert data.classes == FRUITS
    assert_named_by_colour(data)


def test_concatenated_folders_are_joined_by_name(folder):
    both = ConcatDataset(
        [folder("lime", "plum"), Subset(folder("apple", "lime"), [1, 0])]
    )
    assert_named_by_colour(PeerData.from_datasets([Subset(both, [3, 0, 2])], test=both))
    assert_named_by_colour(PeerData.load(Dataset.of(both, folder("plum")), peers=2))


def test_stated_classes_order_the_folders(folder):
    order = ("plum", "fig", "lime", "apple")
    for sets in ([folder("apple", "plum"), folder("lime")], [folder(*FRUITS)] * 2):
        data = PeerData.from_datasets(sets, test=sets[0], classes=order)
        assert (data.classes, data.labels_counted) == (order, False)
        assert_named_by_colour(data)


def test_a_folder_that_joins_later_gets_the_classes_of_the_network(folder):
    data = PeerData.from_datasets([folder("apple", "plum")], test=folder("plum"))
    assert encode_samples(data, folder("plum")).labels.tolist() == [1]
    with pytest.raises(DataError, match=r"samples: classes must be .*got \['lime'\]"):
        encode_samples(data, folder("lime", "plum"))


def test_a_class_of_one_peer_alone_is_revealed_by_the_size_of_the_model(folder):
    sets = [folder("apple", "plum"), folder("lime", "plum")]
    data = PeerData.from_datasets(sets, test=sets[0])
    (revealed,) = data.classes_counted(ForgetRequest.whole_peer(1).mask(data))
    assert revealed.state == "violated"


def test_labels_that_the_user_has_renumbered_are_kept(folder, caplog):
    edited = folder("lime", "plum")
    edited.samples = [(path, label + 1) for path, label in edited.samples]
    for own in (
        edited,
        folder("lime", "plum", target_transform=lambda k: k + 1),
        Wrapper(folder("lime", "plum"), lambda k: k + 1),
    ):
        caplog.clear()
        data = PeerData.from_datasets([folder(*FRUITS), own], test=folder(*FRUITS))
        assert data.store.labels.tolist() == [0, 1, 2, 1, 2]
        assert "a number means the same class everywhere" in caplog.text


def test_a_wrapper_of_some_classes_has_only_those(folder):
    ends = Wrapper(Subset(folder(*FRUITS), [0, 1]))
    assert PeerData.from_datasets([ends], test=ends).num_classes == 2


def test_a_standard_dataset_keeps_its_numbers_beside_other_names():
    class Standard(Wrapper):
        classes = ("0 - zero", "1 - one")

    class Other(Wrapper):
        classes = ("0", "1")

    Standard.__module__ = "torchvision.datasets.mnist"
    data = PeerData.from_datasets([Standard(ROWS), Other(ROWS)], test=ROWS)
    assert data.store.labels.tolist() == 2 * Y.tolist()


# --- dicts ---------------------------------------------------------------------------


class Partition:
    """Like a Hugging Face dataset: dict items, features, and no class of torch."""

    def __init__(self, names=None, **columns):
        self.columns, self.shape = columns, (len(columns), 2)
        self.features = {
            key: SimpleNamespace(names=names[key]) if key in (names or ()) else None
            for key in columns
        }

    def __len__(self):
        return len(next(iter(self.columns.values())))

    def __getitem__(self, row):
        return {key: column[row] for key, column in self.columns.items()}


def test_partitions_with_images_and_class_names_are_read(caplog):
    red, blue = (Image.new("RGB", (3, 2), colour) for colour in ("red", "blue"))
    one = Partition(
        {"fruit": ["apple", "plum"]}, img=[red, blue], fruit=[0, 1], id="ab"
    )
    other = Partition({"fruit": ["plum"]}, img=[blue], fruit=[0], id="c")
    data = PeerData.from_datasets([one, other], test=[one, other])
    assert data.store.inputs.shape == (3, 3, 2, 3)
    assert (data.classes, data.store.labels.tolist()) == (("apple", "plum"), [0, 1, 1])
    assert caplog.text.count("the model never sees ['id']") == 1


def test_partitions_of_a_table_are_aligned_by_column():
    one = Partition(a=[1.0, 2.0], b=[3, 4], label=[0, 1])
    data = PeerData.from_datasets([one, Partition(b=[6], label=[1], a=[5.0])], test=one)
    assert data.store.inputs.tolist() == [[1, 3], [2, 4], [5, 6]]


def test_dicts_that_are_ambiguous_are_refused():
    part = Partition(image=X, fine_label=Y, coarse_label=Y)
    with pytest.raises(DataError, match=r"peer 0: .*'fine_label'.*rename_column"):
        PeerData.from_datasets([part], test=ROWS)
    with pytest.raises(DataError, match=r"peer 0: .*splits \['train', 'test'\]"):
        PeerData.from_datasets([{"train": ROWS, "test": ROWS}], test=ROWS)
    with pytest.raises(DataError, match=r"peers: .*one Partition; split it"):
        PeerData.from_datasets(part, test=ROWS)


def test_users_with_x_and_y_are_read_in_every_position():
    rows = {"x": X.tolist(), "y": Y.tolist()}
    users = {"x": rows, "y": rows, "new": {"x": [], "y": []}}
    pairs = [(X, Y), (X, Y), (X[:0], Y[:0])]
    file = {"users": list(users), "num_samples": [12, 12, 0], "user_data": users}
    own = PeerData.from_tensors(pairs, tests=pairs).fingerprint()
    for given in (users, file, list(users.values())):
        assert PeerData.from_tensors(given, test=given).fingerprint() == own
    shared = PeerData.from_tensors(pairs, test=(X, Y)).fingerprint()
    items = [{"x": x, "y": y} for x, y in ROWS]
    for test in (rows, items, list(ROWS)):
        assert PeerData.from_tensors(users, test=test).fingerprint() == shared


def test_inputs_of_several_shapes_are_joined():
    items = [((torch.arange(3) + k, torch.tensor(7 * k)), k) for k in (0, 1, 1)]
    data = PeerData.from_datasets([DataLoader(items, 2)], test=items)
    assert data.store.inputs[:2].tolist() == [[0, 1, 2, 0], [1, 2, 3, 7]]
    assert str(data.layout) == "0 (3,) int64, 1 () int64"


# --- loaders -------------------------------------------------------------------------


def padded(items, *, value=0, side="right", by_length=False, mapping=False):
    items = sorted(items, key=lambda item: -len(item[0])) if by_length else items
    tokens = pad_sequence([x for x, _ in items], True, value, side)
    labels = torch.tensor([y for _, y in items])
    return {"input_ids": tokens, "labels": labels} if mapping else (tokens, labels)


def sequences(*lengths):
    return [(torch.arange(1, n + 1), n % 2) for n in lengths]


@pytest.mark.parametrize(
    "options",
    [{}, {"value": 9, "side": "left"}, {"by_length": True}, {"mapping": True}],
)
def test_sequences_are_padded_as_their_loaders_do_and_keep_their_order(options):
    collate = partial(padded, **options)
    parts = [sequences(2, 4, 3), sequences(3, 3), sequences(*[1] * 256, 6)]
    loaders = [DataLoader(part, 2, collate_fn=collate) for part in parts]
    data = PeerData.from_datasets(loaders, test=loaders[0])
    layout = {key: options[key] for key in {"value", "side"} & set(options)}
    tokens, labels = padded([item for part in parts for item in part], **layout)
    assert data.store.inputs.tolist() == tokens.tolist()
    assert data.test.inputs.tolist() == tokens[:3].tolist()
    assert data.store.labels.equal(labels)


def test_a_length_that_a_peer_sets_makes_guarantees_conditional():
    short, long = (DataLoader(sequences(2, n), collate_fn=padded) for n in (3, 5))
    condition = PeerData.from_datasets([short, long], test=short).condition
    assert (condition.name, condition.source) == ("length of the inputs", "assumed")
    assert PeerData.from_datasets([short, long], test=long).condition is None


def test_padding_that_cannot_be_followed_is_refused():
    def time_first(items):
        return pad_sequence([x for x, _ in items]), [y for _, y in items]

    def repeating(items):
        width = max(len(x) for x, _ in items)
        return torch.stack([x.repeat(width)[:width] for x, _ in items]), [0] * len(
            items
        )

    for collate in (time_first, repeating):
        loader = DataLoader(sequences(2, 5), collate_fn=collate)
        with pytest.raises(DataError, match=r"peer 0: .*collate_fn.*batch_first=True"):
            PeerData.from_datasets([loader], test=loader)


@pytest.mark.parametrize(
    "options",
    [
        {"sampler": [9, 1, 5]},
        {"sampler": torch.tensor([9, 1, 5])},
        {"sampler": DistributedSampler(ROWS, 4, 1, shuffle=False)},
        {"batch_sampler": [[9], [1, 5]]},
        {"batch_sampler": BatchSampler(range(1, 12, 4), 2, drop_last=True)},
    ],
)
def test_samplers_with_fixed_indices_select_those_samples(options):
    data = PeerData.from_datasets([DataLoader(ROWS, **options)], test=ROWS)
    assert data.store.inputs.equal(X[[1, 5, 9]])


class Drifting:
    def __init__(self):
        self.draws = np.random.default_rng(0)

    def __iter__(self):
        return iter(self.draws.permutation(12)[:6].tolist())


@pytest.mark.parametrize(
    "sampler", [[1, 1], [1, 12], Drifting(), RandomSampler(ROWS, num_samples=3)]
)
def test_samplers_without_fixed_distinct_indices_are_refused(sampler):
    with pytest.raises(DataError, match="peer 0: loader must yield"):
        PeerData.from_datasets([DataLoader(ROWS, sampler=sampler)], test=ROWS)


def test_samples_that_two_ranks_share_are_refused():
    def shared_out(**options):
        samplers = (DistributedSampler(ROWS, 5, k, **options) for k in range(5))
        loaders = [DataLoader(ROWS, sampler=sampler) for sampler in samplers]
        return PeerData.from_datasets(loaders, test=ROWS).store.inputs

    with pytest.raises(DataError, match="got 3 that it repeats"):
        shared_out()
    inputs = shared_out(drop_last=True)
    assert len(inputs.unique(dim=0)) == len(inputs) == len(ROWS) - 2
