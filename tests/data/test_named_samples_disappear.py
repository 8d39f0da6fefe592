"""For every constructor, partition and request, exactly the named samples disappear.

Each source row carries a distinct serial number as its first feature. The expected
forget set is worked out from the source alone, and compared by these values.
"""

import io
from dataclasses import dataclass
from itertools import product

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset

from dfl_unlearn import ForgetRequest, PeerData
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.data.partition import partitions
from dfl_unlearn.errors import InvalidForgetSetError

ROWS, PEERS = 120, 3
SITES = ("west", "east", "north")


def source(rng):
    """Labels 1 to 3, ids that span sites, and a few rows with a gap."""
    table = pd.DataFrame(
        {
            "serial": rng.permutation(ROWS) + 100.0,
            "noise": rng.normal(size=ROWS).round(3),
            "label": rng.integers(1, 4, ROWS),
            "site": rng.choice(SITES, ROWS),
            "patient": [f"{k:03d}" for k in rng.integers(0, 40, ROWS)],
        }
    )
    table.loc[rng.choice(ROWS, 8, replace=False), "noise"] = np.nan
    return table


def arrays(table):
    x = torch.tensor(
        table[["serial", "noise"]].fillna(0).to_numpy(), dtype=torch.float32
    )
    return x, torch.tensor(table["label"].to_numpy())


def by_site(table):
    return [np.flatnonzero(table["site"] == site) for site in SITES]


@dataclass
class Case:
    table: pd.DataFrame
    folder: object
    partition: str
    options: dict
    seed: int

    def load(self, dataset, **dataset_options):
        return PeerData.load(
            dataset,
            PEERS,
            self.partition,
            self.seed,
            dataset_options=dataset_options,
            **self.options,
        )

    def from_table(self, table, **options):
        if "peer" not in options:
            options |= {
                "peers": PEERS,
                "partition": self.partition,
                "partition_options": self.options,
                "seed": self.seed,
            }
        plain = {"features": ["serial", "noise"], "statistics": "none"}
        return PeerData.from_table(table, "label", missing="drop", **plain, **options)

    def saved(self, suffix):
        file = self.folder / f"table{suffix}"
        if suffix == ".parquet":
            self.table.to_parquet(file)
        else:
            lines = self.table.to_csv(index=False).split("\n")
            file.write_text("\n".join(["A title", *lines[:9], "", *lines[9:]]))
        return file

    def npz(self):
        x, y = arrays(self.table)
        np.savez(self.folder / "a.npz", inputs=x.numpy(), labels=y.numpy())
        return self.folder / "a.npz"

    def images(self, **options):
        def png(serial):
            file = io.BytesIO()
            Image.new("L", (2, 2), int(serial)).save(file, "PNG")
            return file.getvalue()

        images = self.table[["label"]].assign(image=self.table["serial"].map(png))
        for part in ("train", "test"):
            images.to_parquet(self.folder / f"{part}.parquet")
        return self.load("image-parquet", root=self.folder, **options)

    def tensors(self):
        self.table = self.table.iloc[np.concatenate(by_site(self.table))]
        x, y = arrays(self.table)
        parts = [(x[rows], y[rows]) for rows in by_site(self.table)]
        return PeerData.from_tensors(dict(zip(SITES, parts, strict=True)), (x, y))

    def subsets(self, wrap):
        whole = TensorDataset(*arrays(self.table))
        parts = [rows[::-1].tolist() for rows in by_site(self.table)]
        return PeerData.from_datasets(
            {site: wrap(whole, x[5:]) for site, x in zip(SITES, parts, strict=True)},
            tests=[Subset(whole, rows[:5]) for rows in parts],
        )


def nested(whole, rows):
    return Subset(Subset(whole, range(ROWS - 1, -1, -1)), [ROWS - 1 - k for k in rows])


def loader(whole, rows):
    return DataLoader(whole, sampler=SubsetRandomSampler(rows))


PARTITIONED = {
    "frame": lambda c: c.from_table(c.table),
    "frame with ids": lambda c: c.from_table(c.table, id="patient"),
    "frame with a test table": lambda c: c.from_table(c.table, test=c.table[:30]),
    "csv with ids": lambda c: c.from_table(c.saved(".csv"), id="patient"),
    "parquet": lambda c: c.from_table(c.saved(".parquet")),
    "arrays": lambda c: c.load("arrays", file=c.npz()),
    "some rows of arrays": lambda c: c.load("arrays", file=c.npz(), rows=90),
    "some images": lambda c: c.images(rows=90),
    "dataset": lambda c: c.load(Dataset.of(arrays(c.table), arrays(c.table))),
}
ASSIGNED = {
    "sites": lambda c: c.from_table(c.saved(".csv"), peer="site"),
    "sites with ids": lambda c: c.from_table(c.table, peer="site", id="patient"),
    "some rows": lambda c: c.from_table(c.table, peer="site", id="patient", rows=70),
    "rearranged": lambda c: c.from_table(c.table, peer="site").arranged(SITES),
    "tensors": Case.tensors,
    "subsets": lambda c: c.subsets(Subset),
    "nested subsets": lambda c: c.subsets(nested),
    "loaders": lambda c: c.subsets(loader),
}
COMBINATIONS = [*product(PARTITIONED, partitions.names()), *product(ASSIGNED, ["iid"])]


def serials(data, mask):
    return set(data.store.inputs.flatten(1)[torch.from_numpy(mask), 0].tolist())


def requests(case, data, rng):
    """Yield each kind of request, with the source rows that it names."""
    table = case.table
    if data.ids is None:
        rows = rng.choice(ROWS, 12, replace=False)
        yield ForgetRequest.records(rows), table.iloc[rows]
    else:
        ids = rng.choice(table["patient"].unique(), 6, replace=False)
        yield ForgetRequest.records(ids), table[table["patient"].isin(ids)]
    label = int(rng.integers(1, 4))
    yield ForgetRequest.class_(label=label), table[table["label"] == label]
    yield ForgetRequest.class_(str(label)), table[table["label"] == label]
    if data.peer_names == SITES or set(data.peer_names or ()) == set(SITES):
        yield ForgetRequest.whole_peer("east"), table[table["site"] == "east"]
        both = table["site"].isin(SITES[:2])
        yield ForgetRequest.whole_peers(SITES[:2]), table[both]
        at_east = (table["site"] == "east") & (table["label"] == label)
        yield ForgetRequest.class_(label=label, peers=["east"]), table[at_east]
    if case.partition == "lists" and not data.source_records.sampled:
        listed = table.iloc[case.options["lists"][1]]
        trained = listed[listed["serial"].isin(serials(data, data.keep))]
        yield ForgetRequest.samples(1, range(5)), trained[:5]
        yield ForgetRequest.whole_peer(1), listed
    peer = int(data.retained.argmax())
    for request in (
        ForgetRequest.samples(peer, [3, 0]),
        ForgetRequest.samples(peer, fraction=0.3),
    ):  # these name rows through ``origin``, as the outcome's summary does
        yield request, table.iloc[data.origin[request.mask(data)]]


@pytest.mark.matrix
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("constructor", "partition"), COMBINATIONS)
def test_exactly_the_named_samples_disappear(constructor, partition, seed, tmp_path):
    rng = np.random.default_rng([seed, COMBINATIONS.index((constructor, partition))])
    options = {
        "by-size": {"sizes": [20, 30, 15]},
        "lists": {"lists": rng.permutation(90).reshape(PEERS, -1)},
    }.get(partition, {})
    case = Case(source(rng), tmp_path, partition, options, seed)
    data = (PARTITIONED | ASSIGNED)[constructor](case)
    table, trained = case.table, serials(data, data.keep)
    values = data.store.inputs.flatten(1)[:, 0].tolist()
    assert table["serial"].to_numpy()[data.origin].tolist() == values
    features = data.with_features("random", width=4, centre=False, cache=False)
    if data.ids is not None:
        assert data.ids.tolist() == table["patient"].to_numpy()[data.origin].tolist()
        tested = table["serial"].isin(data.test.inputs[:, 0].tolist())
        assert set(table["patient"][tested]).isdisjoint(data.ids)

    earlier = ForgetRequest.samples(int(data.retained.argmax()), [1, 2])
    for request, named in requests(case, data, rng):
        expected = set(named["serial"]) & trained
        if not expected:
            with pytest.raises(InvalidForgetSetError):
                data.without(request)
            continue
        assert serials(data, ~data.without(request).keep) == expected, request
        assert serials(data, ~features.without(request).keep) == expected, request
        before = serials(data, earlier.mask(data))
        if before.isdisjoint(expected) and request.fraction is None:
            after = data.without(earlier).without(request)
            assert serials(data, ~after.keep) == expected | before, request
