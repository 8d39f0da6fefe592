"""One flat store of rows for all peers, with an offset per peer and no padding.

Rows are sorted by peer and then by their place in the source, and they keep their
number for ever: forgetting marks rows as dropped and moves nothing, so that another
peer's forgetting changes neither batches nor indices.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from datetime import date
from functools import cached_property
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._base import validate
from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.data.assembly.arrange import arranged
from dfl_unlearn.data.assembly.bounds import largest_square, public_square
from dfl_unlearn.data.assembly.checks import check_data
from dfl_unlearn.data.assembly.gather import gather
from dfl_unlearn.data.assembly.shares import rows_by_peer, tests_by_peer
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.formats.own import Rows
from dfl_unlearn.data.formats.texts import oldest_of
from dfl_unlearn.data.labels import Value, different, infer_classes
from dfl_unlearn.data.poison import Backdoor
from dfl_unlearn.data.sources import Dataset, datasets
from dfl_unlearn.errors import (
    InvalidArgumentError,
    UnknownPeerError,
)

if TYPE_CHECKING:
    from dfl_unlearn.data.forget import ForgetRequest

__all__ = ["PeerData", "TensorBatch"]


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class PeerData:
    """What every peer holds, in one store of R rows.

    Attributes:
        store: All rows, peer after peer.
        offsets: Peer i has the rows ``offsets[i] .. offsets[i + 1] - 1``; int64,
            shape ``(N + 1,)``.
        origin: Number of each row in its source, int64, shape ``(R,)``.
        test: Rows that no peer trains on.
        num_classes: Number of classes; 0 means regression.
        name: Of the data set.
        dropped: Which rows are forgotten, bool, shape ``(R,)``; None if none is.
        vacated: Which forgotten rows still count in their peer's divisor (requests
            with ``normalization="fixed"``), bool, shape ``(R,)``; None if none does.
        feature_bound: Public bound on the size of every feature, stated without looking
            at the rows and checked against them, or None. Bounds of gradients, and so
            noise that covers a worst case, follow from it. Images of bytes become
            numbers in [0, 1] and have the bound 1 by their type.
        norm_bound: Public bound on the norm of every row, in the same way, or None.
        recipe: How ``load`` made it, so that a stored run can be read again; None for
            arrays of your own.
        extractor: What frozen extractor the rows are features of, and what it saw
            (``data.features``); None for rows as they are.
        backdoor: What an attacker planted in the rows (``data.poison``), for metrics;
            None if nothing is known.
        condition: What claims on single rows take on trust since constants that the
            rows were made with, such as means that they are scaled by, may have been
            computed from them; None where such constants are fixed or from other rows.
        labels_counted: Whether ``num_classes`` was counted in the labels.
        classes: What each class is called in the source: its label there, or its name;
            None where labels are the numbers of the classes.
        own_tests: Test rows of each peer, for how well a model serves that peer's own
            data; None where there are only common ones.
        peer_names: Name of each peer in the source, or None.
        texts: Whether the rows are texts in UTF-8, which ``with_features`` encodes.
        oldest: Day on which the oldest row for training was made, where it is known.
        triggered: Features of test images with the backdoor's trigger, where the rows
            are features and so cannot be given one; else None.
        idle: Peers without rows whose share of the objective goes to nobody else, so
            that the others train as before. For measuring influence; never stored.
        feature_map: Digest of the public things that features were made with, where no
            recipe says it; it keeps the noise of different maps apart.

    Example:
        >>> x, y = torch.zeros(3, 2), torch.tensor([0, 1, 1])
        >>> data = PeerData.from_tensors([(x, y), (x[:2], y[:2])], test=(x, y))
        >>> data.sizes
        array([3, 2])
    """

    store: TensorBatch
    offsets: NDArray[np.int64]
    origin: NDArray[np.int64]
    test: TensorBatch
    num_classes: int
    name: str
    dropped: NDArray[np.bool_] | None = None
    vacated: NDArray[np.bool_] | None = None
    feature_bound: float | None = None
    norm_bound: float | None = None
    recipe: Mapping[str, Any] | None = None
    extractor: Assumption | None = None
    backdoor: Backdoor | None = None
    condition: Assumption | None = None
    labels_counted: bool = False
    classes: tuple[Value, ...] | None = None
    own_tests: tuple[TensorBatch, ...] | None = None
    peer_names: tuple[str, ...] | None = None
    texts: bool = False
    oldest: date | None = None
    triggered: TensorBatch | None = None
    idle: tuple[int, ...] = ()
    feature_map: str | None = None

    def __post_init__(self) -> None:
        """Check the store as a whole and every record."""
        check_data(self)

    def __repr__(self) -> str:
        """Return name and sizes in one line."""
        rows, gone = self.retained, int((~self.keep).sum())
        task = f"{self.num_classes} classes" if self.num_classes else "regression"
        own = "" if self.own_tests is None else " and each peer's own"
        lost = f", {gone} forgotten" if gone else ""
        return validate.clean(
            f"PeerData({self.name}: {self.n} peers, {int(rows.sum())} rows "
            f"({int(rows.min())} to {int(rows.max())} per peer{lost}), "
            f"{len(self.test)} test rows{own}, {task})"
        )

    @classmethod
    def load(
        cls,
        dataset: str | Dataset,
        peers: int,
        partition: str = "iid",
        seed: int = 0,
        *,
        dataset_options: Mapping[str, Any] | None = None,
        order: Sequence[str] | None = None,
        **options: Any,
    ) -> "PeerData":
        """Split a data set among peers.

        Args:
            dataset: A registered name, or a data set.
            peers: Number of peers N.
            partition: A registered way to split; where the rows of a data set name
                their peers, it is left out and each peer gets its own.
            seed: Of the split.
            dataset_options: Fields of a data set given by name, e.g. ``root``.
            order: Where the rows name their peers: these names in the order of the
                peers; None sorts them.
            **options: Fields of the partition, e.g. ``alpha`` for ``dirichlet``.

        Returns:
            The peers' data; every row of the source at most once.

        Raises:
            InvalidArgumentError: If options are given for a ready data set.
        """
        validate.integer(peers=peers, at_least=1)
        validate.integer(seed=seed, at_least=0)
        recipe = None
        if isinstance(dataset, str):
            recipe = {
                "dataset": dataset,
                "peers": peers,
                "partition": partition,
                "seed": seed,
                "dataset_options": {
                    key: str(value) if isinstance(value, Path) else value
                    for key, value in (dataset_options or {}).items()
                },
                **options,
            }
            dataset = datasets.build(dataset, **(dataset_options or {}))
        elif dataset_options:
            raise InvalidArgumentError(
                "dataset_options: must be empty for a data set that is already "
                f"loaded, got {validate.show(dict(dataset_options))}; give its name"
            )
        validate.of_type(Dataset, dataset=dataset)
        data = cls._shared(dataset, peers, partition, seed, options, recipe)
        return data if order is None else data.arranged(order)

    @classmethod
    def _shared(
        cls,
        dataset: Dataset,
        peers: int,
        partition: str,
        seed: int,
        options: Mapping[str, Any],
        recipe: Mapping[str, Any] | None,
    ) -> "PeerData":
        """Return a data set's rows, shared out; see ``load``."""
        parts = rows_by_peer(dataset, peers, partition, seed, options)
        origin = np.concatenate(parts)
        index = torch.from_numpy(origin)
        return cls(
            store=TensorBatch(dataset.train.inputs[index], dataset.train.labels[index]),
            offsets=_offsets([len(part) for part in parts]),
            origin=origin,
            test=dataset.test,
            num_classes=dataset.num_classes,
            name=dataset.name,
            feature_bound=dataset.feature_bound,
            norm_bound=dataset.norm_bound,
            recipe=recipe,
            condition=dataset.condition,
            labels_counted=dataset.labels_counted,
            classes=dataset.classes,
            own_tests=tests_by_peer(dataset, peers),
            peer_names=dataset.peer_names,
            texts=dataset.texts,
            oldest=dataset.oldest,
        )

    @classmethod
    def from_tensors(
        cls,
        peers: Sequence[Rows] | Mapping[str, Rows],
        test: Rows | Sequence[Rows] | None = None,
        *,
        tests: Sequence[Rows] | Mapping[str, Rows] | None = None,
        num_classes: int | None = None,
        classes: Sequence[Value] | None = None,
        name: str = "tensors",
        dtype: torch.dtype | None = None,
        feature_bound: float | None = None,
        norm_bound: float | None = None,
        condition: Assumption | None = None,
    ) -> "PeerData":
        """Take rows of your own, one entry per peer, of any number of rows each.

        Args:
            peers: Per peer ``(inputs (n_i, ...), labels (n_i,))``, torch tensors, NumPy
                arrays, lists or pandas tables; or a PyTorch ``Dataset``, ``Subset`` or
                ``DataLoader`` of such pairs; or a mapping from names to these. Whole
                numbers and texts as labels are classes, floating-point labels make it a
                regression.
            test: The same for rows that no peer trains on. None joins ``tests``.
            tests: Test rows of each peer's own, one entry per peer.
            num_classes: Number of classes; None counts the labels. State it where a
                request may take the last rows of a class: the size of the model would
                tell of them. 0 makes whole numbers targets of a regression.
            classes: The labels in the order of the classes, e.g. ``("cat", "dog")`` or
                ``range(1, 4)``, or names for labels 0..C-1; None finds them, see
                ``data.labels``.
            name: Shown in reports.
            dtype: ``torch.float32`` or ``torch.float64`` to convert floating-point
                inputs and targets; None keeps what was given.
            feature_bound: Public bound on the size of every feature, or None. State it
                because of what the features are (pixels, shares), not because of what
                you saw.
            norm_bound: Public bound on the norm of every row, or None.
            condition: What the rows were made with, if that was computed from them: see
                ``scaled_by`` in ``data.sources``.

        Returns:
            The peers' data; ``origin`` counts the rows as they were given.
        """
        if dtype is not None:
            validate.one_of((torch.float32, torch.float64), dtype=dtype)
        found = gather(
            peers, test, tests, num_classes=num_classes, classes=classes, dtype=dtype
        )
        return cls(
            **vars(found),
            name=name,
            feature_bound=feature_bound,
            norm_bound=norm_bound,
            condition=condition,
        )

    @classmethod
    def from_datasets(
        cls,
        peers: Sequence[Rows] | Mapping[str, Rows],
        test: Rows | Sequence[Rows] | None = None,
        **options: Any,
    ) -> "PeerData":
        """Take a PyTorch ``Dataset``, ``Subset`` or ``DataLoader`` per peer.

        Every item is read once, in the data set's order, with its transforms; the same
        as ``from_tensors``, which takes these, too.

        Args:
            peers: One per peer, of pairs ``(input, label)``; or by name.
            test: Rows that no peer trains on, or a list of one data set per peer.
            **options: As in ``from_tensors``.

        Returns:
            The peers' data.

        Example:
            >>> from torch.utils.data import Subset, TensorDataset
            >>> rows = TensorDataset(torch.zeros(6, 2), torch.tensor([0, 1] * 3))
            >>> parts = [Subset(rows, [0, 1, 2]), Subset(rows, [3, 4])]
            >>> PeerData.from_datasets(parts, test=Subset(rows, [5])).sizes
            array([3, 2])
        """
        return cls.from_tensors(peers, test, **{"name": "datasets", **options})

    @classmethod
    def from_table(
        cls,
        table: Any,
        label: str,
        *,
        peer: str | None = None,
        peers: int | None = None,
        partition: str = "iid",
        seed: int = 0,
        test: Any = None,
        partition_options: Mapping[str, Any] | None = None,
        **options: Any,
    ) -> "PeerData":
        """Take a table with a named column of labels.

        Args:
            table: A pandas table, or the path of a CSV or Parquet file.
            label: Column of the labels: texts and whole numbers are classes, other
                numbers make it a regression.
            peer: Column that says whose a row is. Peers are numbered in the order of
                their names, which are kept in ``peer_names``.
            peers: Without such a column: number of peers that share the rows.
            partition: How they do, a registered way to split.
            seed: Of the split.
            test: Another table, of rows that no peer trains on; None holds some out.
                Rows that name a peer are its own test rows, too.
            partition_options: Fields of the partition, e.g. ``{"alpha": 0.5}``.
            **options: Fields of the data set ``table``, e.g. ``features``, ``one_hot``,
                ``text``, ``date``, ``missing``, ``num_classes``, ``test_share``
                (``data.formats.table.table``).

        Returns:
            The peers' data; that of files can be read again with a stored run.

        Raises:
            InvalidArgumentError: Unless exactly one of ``peer`` and ``peers`` is given.

        Example:
            >>> import pandas as pd
            >>> table = pd.DataFrame({"age": [3, 5, 4, 6], "ill": [0, 1, 1, 0]})
            >>> table["ward"] = ["north", "south", "south", "north"]
            >>> PeerData.from_table(table, "ill", peer="ward", test=table).peer_names
            ('north', 'south')
        """
        from dfl_unlearn.data.formats.table import table_source

        if (peer is None) == (peers is None):
            raise InvalidArgumentError(
                "peer, peers: exactly one must be given, got "
                f"{'neither' if peer is None else 'both'}; name the column that says "
                "whose a row is, or the number of peers that share the rows"
            )
        dataset, fields = table_source(table, label, peer=peer, test=test, **options)
        count = len(dataset.peer_names or ()) if peers is None else peers
        validate.integer(peers=count, at_least=1)
        split = dict(partition_options or {})
        recipe = None
        if fields is not None:
            recipe = {
                "dataset": "table",
                "peers": count,
                "partition": partition,
                "seed": seed,
                "dataset_options": fields,
                **split,
            }
        return cls._shared(dataset, count, partition, seed, split, recipe)

    def with_features(
        self,
        extractor: str | Path | Callable[..., Any],
        *,
        public: Any = None,
        **options: Any,
    ) -> "PeerData":
        """Return the data as features of a frozen extractor, for the model ``head``.

        A linear head on features is convex, so its forgetting can be certified. What
        the extractor has seen stands in every certificate.

        Args:
            extractor: ``random``, which needs no download; ``dinov2-small``,
                ``all-MiniLM-L6-v2`` or any ``owner/model`` of the model hub;
                ``timm/model``; ``torchvision/model``; a folder with such a model; or a
                module or function from a batch of rows, or a list of texts, to
                features.
            public: Inputs that are no peer's, to centre and whiten by; claims are
                conditional on that. None takes the test rows, unless these may be the
                peers' own.
            **options: Fields of ``FeatureOptions``, e.g. ``pixels=98``,
                ``device="cuda"``, ``saw="older_data"``, ``width=256``.

        Returns:
            The same peers, labels and row numbers. A row is float64, has norm 1 and
            ends in a constant that stands for a bias.

        Raises:
            MissingDataError: If the extractor is neither here nor on the model hub.
            DataError: If it does not take the rows, or mixes those of a batch.

        Example:
            >>> PeerData.load("digits", peers=4).with_features("random", width=99).store
            TensorBatch(1438 rows of 100 float64)
        """
        from dfl_unlearn.data.extractors.replacing import on_features, options_for

        own = extractor if callable(extractor) else None
        asked = options_for(extractor, options)
        return on_features(self, asked, own=own, public=public)

    def dated(self, dates: Collection[Any]) -> "PeerData":
        """Return the data with the days on which its rows were made.

        ``with_features(..., saw="older_data")`` checks them against the weights' age.

        Args:
            dates: One for each row of the peers, in any order: dates, times, or texts
                such as ``2025-03-31``.

        Returns:
            The same rows; a stored run of them asks for the data again.

        Raises:
            InvalidArgumentError: If there is not one date for each row.
        """
        several = isinstance(dates, Collection) and not isinstance(dates, str)
        if (count := len(dates) if several else 1) != len(self.store):
            raise InvalidArgumentError(
                f"dates: must be {len(self.store)}, one for each row, got {count}; "
                "leave out those of test rows"
            )
        return replace(self, oldest=oldest_of(dates, "dates"), recipe=None)

    @property
    def n(self) -> int:
        """Number of peers N."""
        return len(self.offsets) - 1

    def input_radius(
        self,
        *,
        bias: bool,
        peer: int | None = None,
        gone: NDArray[np.bool_] | None = None,
    ) -> tuple[float, bool]:
        """Return a bound on the norm of every input as models see it.

        Args:
            bias: Whether a 1 is appended to each input.
            peer: Whose rows are looked at; None is everybody's.
            gone: Rows that are not looked at, shape ``(R,)``; None looks at all.

        Returns:
            The bound, and whether it is public: from ``norm_bound``, ``feature_bound``
            or the type of the images, a stated one with what rounding may add; else it
            is the largest norm among the rows, which is information about them.
        """
        public = public_square(self.store.inputs, self.feature_bound, self.norm_bound)
        if public is not None:
            return math.sqrt(public + bias), True
        rows = slice(None) if peer is None else self.rows(peer)
        inputs = self.store.inputs[rows]
        if gone is not None:
            inputs = inputs[torch.from_numpy(~gone[rows])]
        return math.sqrt(largest_square(inputs) + bias), False

    def classes_counted(self, gone: NDArray[np.bool_]) -> tuple[Assumption, ...]:
        """Return what a claim takes of the number of classes.

        Args:
            gone: Rows that are to be forgotten, shape ``(R,)``.

        Returns:
            Nothing where the number was given, or where other rows name as many
            classes: then the model has as many outputs without the rows that go.
        """
        if not self.labels_counted:
            return ()
        left = [self.store.labels[torch.from_numpy(~gone)], self.test.labels]
        left += [batch.labels for batch in self.own_tests or ()]
        if self._classes_are(different(left)):
            return ()
        return (
            Assumption(
                name="number of classes",
                value="counted in the labels",
                source="proven",
                state="violated",
                note="only rows that go have one of the classes, so that the size of "
                "the model tells of them; give num_classes with the data",
            ),
        )

    def _classes_are(self, present: NDArray[np.int64]) -> bool:
        """Tell whether labels of these classes alone give the same model."""
        if self.classes is not None:
            return len(present) == self.num_classes
        if not len(present) or infer_classes(present) is not None:
            return False
        return max(2, int(present[-1]) + 1) == self.num_classes

    def class_of(self, label: Value) -> int:
        """Return the number of a class.

        Args:
            label: What it is called in the source; its number where it has a name.

        Returns:
            Its number in ``0 .. num_classes - 1``.

        Raises:
            InvalidArgumentError: If there is no such class.
        """
        known: Sequence[Value] = self.classes or range(self.num_classes)
        if isinstance(label, int) and isinstance(next(iter(known), 0), str):
            known = range(self.num_classes)
        if isinstance(label, bool) or label not in known:
            raise InvalidArgumentError(
                f"class: must be one of {validate.show(tuple(known[:20]))}, got "
                f"{validate.show(label)}; name a class as the labels do"
            )
        return known.index(label)

    @cached_property
    def sizes(self) -> NDArray[np.int64]:
        """Stored rows per peer, forgotten ones included, shape ``(N,)``."""
        return np.diff(self.offsets)

    @cached_property
    def keep(self) -> NDArray[np.bool_]:
        """Which rows are not forgotten, shape ``(R,)``."""
        if self.dropped is None:
            return np.ones(len(self.store), dtype=np.bool_)
        return ~self.dropped

    @cached_property
    def counted(self) -> NDArray[np.bool_]:
        """Which rows count in their peer's divisor, shape ``(R,)``."""
        return self.keep if self.vacated is None else self.keep | self.vacated

    @cached_property
    def retained(self) -> NDArray[np.int64]:
        """Rows per peer that are not forgotten, shape ``(N,)``."""
        return np.add.reduceat(self.keep, self.offsets[:-1], dtype=np.int64)

    @cached_property
    def owner(self) -> NDArray[np.int64]:
        """Peer of each row, shape ``(R,)``."""
        return np.repeat(np.arange(self.n, dtype=np.int64), self.sizes)

    def rows(self, peer: int) -> slice:
        """Return where a peer's stored rows lie.

        Args:
            peer: Index in ``0 .. N-1``.

        Returns:
            The slice of the store, forgotten rows included.
        """
        self.check_peer(peer)
        return slice(int(self.offsets[peer]), int(self.offsets[peer + 1]))

    def local(self, peer: int) -> TensorBatch:
        """Return a peer's rows that are not forgotten.

        Args:
            peer: Index in ``0 .. N-1``.

        Returns:
            Its rows in order; without rows if all are forgotten.
        """
        rows = self.rows(peer)
        inputs, labels = self.store.inputs[rows], self.store.labels[rows]
        if self.dropped is not None and self.dropped[rows].any():
            keep = torch.from_numpy(self.keep[rows])
            inputs, labels = inputs[keep], labels[keep]
        return TensorBatch(inputs, labels)

    def without(self, request: "ForgetRequest") -> "PeerData":
        """Return the same store with a request's rows marked as forgotten.

        Args:
            request: What goes; it is resolved and checked first.

        Returns:
            Equal offsets and row numbers, a larger ``dropped``.
        """
        request = request.resolve(self)
        mask = request.mask(self)
        vacated = self.vacated
        if request.normalization == "fixed":
            vacated = mask if vacated is None else mask | vacated
        fewer = object.__new__(type(self))  # ``replace`` would check every row again
        vars(fewer).update({f.name: getattr(self, f.name) for f in fields(self)})
        vars(fewer).update(dropped=mask | ~self.keep, vacated=vacated)
        return fewer

    def arranged(self, names: Sequence[str]) -> "PeerData":
        """Return the same data with its peers in the order of a network's vertices.

        Args:
            names: Every peer's name, each once, e.g. the labels of a topology.

        Returns:
            Peer i is the one that is called ``names[i]``.
        """
        return arranged(self, names)

    def pooled(self) -> "PeerData":
        """Return all rows at one peer (N = 1), forgotten ones still marked."""
        own = self.own_tests
        if own is not None:
            inputs = torch.cat([batch.inputs for batch in own])
            own = (TensorBatch(inputs, torch.cat([batch.labels for batch in own])),)
        return replace(
            self,
            offsets=_offsets([len(self.store)]),
            own_tests=own,
            peer_names=None,
        )

    def fingerprint(self) -> str:
        """Return the SHA-256 of all rows, what is forgotten of them, and extractor."""
        digest = sha256(b"dfl-unlearn/peer-data/1")
        arrays = [
            self.store.inputs.numpy(),
            self.store.labels.numpy(),
            self.offsets,
            ~self.keep,
            self.counted,
            self.test.inputs.numpy(),
            self.test.labels.numpy(),
        ]
        for batch in self.own_tests or ():
            arrays += [batch.inputs.numpy(), batch.labels.numpy()]
        for array in arrays:
            digest.update(f"|{array.dtype.str}{array.shape}|".encode())
            digest.update(np.ascontiguousarray(array).data)
        if self.extractor is not None:  # what a claim says of it belongs to the data
            known = self.extractor
            digest.update(f"|{known.value}|{known.source}|{known.state}".encode())
        return digest.hexdigest()

    def check_peer(self, peer: int) -> None:
        """Refuse a number that is not a peer's.

        Args:
            peer: Index to check.

        Raises:
            UnknownPeerError: If it is not in ``0 .. N-1``.
        """
        validate.integer(peer=peer)
        if not 0 <= peer < self.n:
            raise UnknownPeerError(
                f"peer: must be in 0..{self.n - 1}, got {validate.show(peer)}; this "
                f"network has {self.n} peers"
            )


def _offsets(sizes: Sequence[int]) -> NDArray[np.int64]:
    return np.concatenate([[0], np.cumsum(sizes)]).astype(np.int64)
