"""The ``Dataset`` class, and built-in datasets that need no download."""

import inspect
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import date
from functools import lru_cache, partial, wraps
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, Self, cast

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.run_size_limits import LOAD_BYTES, check_limit
from dfl_unlearn._core.signatures import evaluated_signature
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.formats.search_path_and_subsets import random_subset_indices
from dfl_unlearn.data.input_layout import InputLayout
from dfl_unlearn.data.labels import Value, encode_labels
from dfl_unlearn.data.reuse import last_result
from dfl_unlearn.data.source_records import Index, SourceRecords
from dfl_unlearn.data.table_preprocessing import TablePreprocessing
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.registry import ADDED_NAMES, Registry, field_names
from dfl_unlearn.rng import RngTree

_TEST_SHARE = 0.2
_SUBSET = ("rows", "test_rows")


@dataclass(frozen=True, kw_only=True, eq=False)
class Dataset:
    """A dataset with a training set and a test set.

    Attributes:
        train: The samples to partition among peers.
        test: The test set, which no peer trains on.
        num_classes: Number of classes; 0 means regression.
        name: A registered or custom name.
        source: One sentence on where the data come from.
        sha256: Hash of the inputs and labels of both sets.
        feature_bound: Public bound on the absolute value of every feature, known
            without looking at the data, or None. uint8 images always have the bound 1.
        norm_bound: Likewise, a public bound on the norm of every sample, or None.
        condition: The assumption that sample-level guarantees make about preprocessing
            constants (see ``standardization_assumption``), or None.
        labels_counted: Whether ``num_classes`` was inferred from the labels.
        column_targets: Whether the labels were given with the shape ``(n, 1)``. They
            are stored flat, and a custom loss or metric receives the column.
        classes: The original label of each class; None if the labels are class indices.
        owner: Peer of each training sample, int64, shape ``(R,)``; None leaves the
            assignment to a partition.
        test_owner: Peer of each test sample, or -1 if it has none.
        held_out: Mask of the source's samples that form the test set, if both sets come
            from one source; otherwise None. It omits the rows that a table drops.
        peer_names: Names of the peers in the source.
        texts: Whether the inputs are UTF-8 documents, which ``with_features`` encodes.
        oldest: Creation date of the oldest training sample, if known.
        preprocessing: How a table's rows became inputs; None for other sources.
        records: The samples' positions in the source, and their ids. By default, the
            training set is the source.
        layout: How the inputs of a sample are joined if it has several, else None.
        reduced_from: The former layout of data that were reduced to one input.
        only_by_id: Whether ``split="by_id"`` was stated, which rules out subsets and
            partitions.
    """

    train: TensorBatch
    test: TensorBatch
    num_classes: int
    name: str
    source: str
    sha256: str = ""
    feature_bound: float | None = None
    norm_bound: float | None = None
    condition: Assumption | None = None
    labels_counted: bool = False
    classes: tuple[Value, ...] | None = None
    owner: NDArray[np.int64] | None = None
    test_owner: NDArray[np.int64] | None = None
    peer_names: tuple[str, ...] | None = None
    texts: bool = False
    oldest: date | None = None
    held_out: NDArray[np.bool_] | None = None
    preprocessing: TablePreprocessing | None = None
    records: SourceRecords | None = None
    layout: InputLayout | None = None
    reduced_from: InputLayout | None = None
    column_targets: bool = False
    only_by_id: bool = field(default=False, metadata={"derived": True})

    def __post_init__(self) -> None:
        """Check the types, number the classes from 0, and compute the hash."""
        validate.of_type(TensorBatch, train=self.train, test=self.test)
        validate.integer(num_classes=self.num_classes, at_least=0)
        validate.of_type(str, name=self.name, source=self.source, sha256=self.sha256)
        if self.num_classes:
            self._renumber_classes()
        if not self.sha256:
            object.__setattr__(self, "sha256", _hash_batches(self.train, self.test))

    @property
    def source_records(self) -> SourceRecords:
        """``records``, or the default if they are missing or of other samples."""
        known, sizes = self.records, (len(self.train), len(self.test))
        if known and (len(known.train_origin), len(known.test_origin)) == sizes:
            return known
        return SourceRecords.in_order(f"the training set of {self.name}", *sizes)

    @classmethod
    def of(cls, train: Any, test: Any, *, name: str = "own", **options: Any) -> Self:
        """Wrap user-supplied samples, to be partitioned by ``PeerData.load``.

        Args:
            train: The training set, in any format that ``PeerData.from_tensors``
                accepts for a peer, e.g. a PyTorch ``Dataset``.
            test: The test set, in the same format.
            name: Name shown in reports.
            **options: ``num_classes`` and ``classes`` as in ``PeerData.from_tensors``,
                and other fields of this class.

        Returns:
            The dataset.

        Example:
            >>> x, y = torch.zeros(6, 2), torch.tensor([0, 1] * 3)
            >>> Dataset.of((x, y), (x, y)).num_classes
            2
        """
        from dfl_unlearn.data.from_peer_arrays import assemble_peer_data

        found = assemble_peer_data(
            [train],
            test,
            None,
            num_classes=options.pop("num_classes", None),
            classes=options.pop("classes", None),
            dtype=None,
            bounded=bool(options.get("feature_bound") or options.get("norm_bound")),
        )
        return cls(
            train=found.store,
            test=found.test,
            num_classes=found.num_classes,
            classes=found.classes,
            labels_counted=found.labels_counted,
            column_targets=found.column_targets,
            layout=found.layout,
            name=name,
            **{"source": "rows of your own", "condition": found.condition, **options},
        )

    def subset(self, rows: int | None = None, test_rows: int | None = None) -> Self:
        """Return a deterministic random subset, with the same classes and peers.

        A smaller subset is contained in a larger one. Every registered dataset takes
        these two arguments as options.

        Args:
            rows: Number of training samples; None takes all.
            test_rows: Number of test samples; None takes all.

        Returns:
            The subset, in the order of the dataset.

        Raises:
            InvalidArgumentError: If there are not that many samples, or too few for
                every peer that the dataset names to keep one.

        Example:
            >>> digits().subset(100).train
            TensorBatch(100 samples of 64 float32)
        """
        if rows is None and test_rows is None:
            return self
        if self.only_by_id:
            raise InvalidArgumentError(
                f"rows, test_rows: must be left out with split='by_id', got {rows} and "
                f"{test_rows}; a subset is drawn by position, so shorten the table"
            )
        train = random_subset_indices(
            len(self.train), rows, argument="rows", part="train", owner=self.owner
        )
        test = random_subset_indices(
            len(self.test),
            test_rows,
            argument="test_rows",
            part="test",
            owner=self.test_owner,
        )
        if self.owner is not None and len(train) < (n := len(np.unique(self.owner))):
            raise InvalidArgumentError(
                f"rows: must be >= {n}, the number of peers in the data, got {rows}; "
                "every peer needs a sample"
            )
        table = self.preprocessing
        if table is not None and table.raw is not None:
            raw = table.raw[0].take(train), table.raw[1].take(test)
            table = replace(table, raw=raw)
        return replace(
            self,
            train=self.train.take(train),
            test=self.test.take(test),
            owner=None if self.owner is None else self.owner[train],
            test_owner=None if self.test_owner is None else self.test_owner[test],
            held_out=None,
            preprocessing=table,
            records=self.source_records.taking(train, test),
            sha256="",
        )

    def _renumber_classes(self) -> None:
        """Map labels such as 1..C to 0..C-1 if unambiguous; see ``data.labels``."""
        parts = {"train": self.train, "test": self.test}
        labels, known = encode_labels(
            [part.labels for part in parts.values()],
            num_classes=self.num_classes,
            classes=None,
            record=lambda part, row: f"{list(parts)[part]}, sample {row}",
            trained=1,
        )
        for (name, part), numbers in zip(parts.items(), labels, strict=True):
            if numbers is not part.labels:
                object.__setattr__(self, name, TensorBatch(part.inputs, numbers))
        if known.values is not None:
            object.__setattr__(self, "classes", known.values)
            object.__setattr__(self, "labels_counted", True)


def standardization_assumption(rows: str) -> Assumption:
    """Return the assumption needed if features are standardised with the data.

    A forgotten sample that contributed to the means and standard deviations still
    influences every other sample.

    ``rows`` describes the samples that the statistics were computed from.
    """
    return Assumption(
        name="scale of the features",
        value=f"means and deviations of {rows}",
        source="assumed",
        note="assumed public: the effect of forgotten samples on them is not covered; "
        "scale by samples that are never forgotten, or by fixed numbers",
    )


class _DatasetRegistry(Registry[Dataset]):
    """Registry that adds the options ``rows`` and ``test_rows`` to its entries."""

    def register[E: Callable[..., Any]](self, name: str) -> Callable[[E], E]:
        """Return a decorator that registers a function which returns a ``Dataset``.

        A function that takes one of the two options itself is registered unchanged.
        """

        def file(load: E) -> E:
            taken = field_names(load)
            own = taken is None or set(_SUBSET) & set(taken)
            entry = load if own or isinstance(load, type) else _with_subsets(load)
            return super(_DatasetRegistry, self).register(name)(entry)

        return file

    def build(self, name: str, /, **fields: Any) -> Dataset:
        """Return ``get(name)(**fields)``; see ``reusing_data``."""
        load = partial(super().build, name, **fields)
        plain = all(isinstance(x, str | int | float | None) for x in fields.values())
        if not plain or name in ADDED_NAMES:
            return load()
        options = repr(sorted(recipe_options(name, fields).items()))
        return last_result("dataset", (name, options), load)


def _with_subsets[E: Callable[..., Any]](load: E) -> E:
    """Return ``load`` with the arguments of ``Dataset.subset`` in its signature."""

    @wraps(load)
    def loaded(
        *args: Any, rows: int | None = None, test_rows: int | None = None, **fields: Any
    ) -> Any:
        whole = load(*args, **fields)
        return whole.subset(rows, test_rows) if isinstance(whole, Dataset) else whole

    known = evaluated_signature(load)
    kind = inspect.Parameter.KEYWORD_ONLY
    added = [
        inspect.Parameter(name, kind, default=None, annotation=int | None)
        for name in _SUBSET
    ]
    loaded.__signature__ = known.replace(  # type: ignore[attr-defined]
        parameters=[*known.parameters.values(), *added]
    )
    vars(loaded)["added_options"] = _SUBSET
    return cast(E, loaded)


def is_table(name: object) -> bool:
    """Return whether a dataset's name selects this package's reader of tables."""
    return name in (datasets.built_in_name("table"), "builtin-table")


def with_split_seed(name: str, options: Mapping[str, Any], seed: int) -> dict[str, Any]:
    """Return a dataset's options, with the partition's seed for a split by id."""
    by_id = options.get("id") is not None and options.get("split") in (None, "by_id")
    if is_table(name) and by_id and options.get("split_seed") is None:
        return {**options, "split_seed": seed}
    return dict(options)


def recipe_options(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a dataset's options as a run stores them, without unused added ones."""
    added = getattr(datasets.get(name), "added_options", ())
    return {
        key: str(value) if isinstance(value, Path) else value
        for key, value in options.items()
        if value is not None or key not in added
    }


datasets: Registry[Dataset] = _DatasetRegistry(
    "datasets",
    packages=(
        "dfl_unlearn.data.datasets",
        "dfl_unlearn.data.formats.array_files",
        "dfl_unlearn.data.formats.mnist_cifar",
        "dfl_unlearn.data.formats.parquet_images",
        "dfl_unlearn.data.formats.labelled_table",
    ),
)


@datasets.register("digits")
def digits() -> Dataset:
    """Handwritten digits, 1,797 images of 8 x 8 pixels, embedded in scikit-learn.

    Pixels 0..16 are divided by 16, which is exact in float32. A fixed fifth of each
    class is the test set.

    Returns:
        1,438 training and 359 test samples; inputs ``(R, 64)`` in [0, 1], 10 classes.
    """
    pixels, labels = _load_digits_arrays()
    test = held_out(labels, "digits")
    inputs = (pixels / 16).astype(np.float32)
    return Dataset(
        train=_select_samples(inputs, labels, ~test),
        test=_select_samples(inputs, labels, test),
        num_classes=10,
        name="digits",
        source="scikit-learn: test part of Optical Recognition of Handwritten Digits "
        "(E. Alpaydin and C. Kaynak, 1998, UCI)",
        feature_bound=1.0,
    )


@lru_cache(maxsize=1)
def _load_digits_arrays() -> tuple[NDArray[np.float64], NDArray[np.int64]]:
    """Return the pixels and labels of scikit-learn's digits.

    The data file is read directly if it is in its usual place, because importing
    scikit-learn takes longer than a small run.
    """
    found = find_spec("sklearn")
    for folder in (found and found.submodule_search_locations) or ():
        place = Path(folder, "datasets", "data", "digits.csv.gz")
        if place.is_file():
            table = np.loadtxt(place, delimiter=",")
            return table[:, :-1], table[:, -1].astype(np.int64)
    from sklearn.datasets import load_digits

    return load_digits(return_X_y=True)  # type: ignore[no-any-return]


@datasets.register("breast-cancer")
def breast_cancer(*, statistics: Literal["test", "train"] = "test") -> Dataset:
    """Breast cancer diagnosis, 569 samples of 30 features, embedded in scikit-learn.

    Each feature is standardized. A fixed fifth of each class is the test set.

    Args:
        statistics: The samples whose means and standard deviations are used: ``test``,
            which no peer ever forgets, or ``train``, which makes every sample-level
            guarantee conditional.

    Returns:
        456 training and 113 test samples; inputs ``(R, 30)``, 2 classes.
    """
    from sklearn.datasets import load_breast_cancer

    validate.one_of(("test", "train"), statistics=statistics)
    raw = load_breast_cancer()
    test = held_out(raw.target, "breast-cancer")
    known = raw.data[test if statistics == "test" else ~test]
    mean, std = known.mean(axis=0), known.std(axis=0)
    inputs = ((raw.data - mean) / std).astype(np.float32)
    return Dataset(
        train=_select_samples(inputs, raw.target, ~test),
        test=_select_samples(inputs, raw.target, test),
        num_classes=2,
        name="breast-cancer",
        source="scikit-learn: Breast Cancer Wisconsin (Diagnostic) (W. Wolberg, "
        "O. Mangasarian, N. Street and W. Street, 1993, UCI)",
        condition=standardization_assumption("the training rows")
        if statistics == "train"
        else None,
    )


@datasets.register("breast-cancer-unit")
def breast_cancer_unit(*, statistics: Literal["all", "test"] = "test") -> Dataset:
    """Breast cancer diagnosis with unit-norm samples and a constant feature.

    The 30 features are standardized (with population standard deviations). Each sample
    is then scaled to norm 1, extended by a 1 and divided by sqrt 2. No possible sample
    has a norm above 1, which makes the constants of linear models **proven**. Use such
    models with ``bias=False``.

    Args:
        statistics: The samples whose means and standard deviations are used: ``test``,
            which no peer ever forgets, or ``all`` 569, which is customary but makes
            every sample-level guarantee conditional.

    Returns:
        427 training samples, and samples 3, 7, 11, ... (142) for testing; inputs ``(R,
        31)`` float64, 2 classes.
    """
    from sklearn.datasets import load_breast_cancer

    validate.one_of(("all", "test"), statistics=statistics)
    raw = load_breast_cancer()
    test = np.arange(len(raw.data)) % 4 == 3
    known = raw.data[test] if statistics == "test" else raw.data
    made = _unit_norm_dataset_with_bias(
        "breast-cancer-unit",
        (raw.data - known.mean(axis=0)) / known.std(axis=0),
        raw.target,
        test,
        "scikit-learn: Breast Cancer Wisconsin (Diagnostic) (W. Wolberg, "
        "O. Mangasarian, N. Street and W. Street, 1993, UCI), rows of norm 1",
    )
    return replace(
        made,
        condition=standardization_assumption("all rows")
        if statistics == "all"
        else None,
    )


@datasets.register("digits-unit")
def digits_unit() -> Dataset:
    """Handwritten digits with unit-norm samples and a constant feature.

    Each image is scaled to norm 1, extended by a 1 and divided by sqrt 2; see
    ``breast-cancer-unit``. No statistics of the data are used.

    Returns:
        1,437 training samples, and samples 0, 5, 10, ... (360) for testing; inputs
        ``(R, 65)`` float64, 10 classes.
    """
    pixels, labels = _load_digits_arrays()
    return _unit_norm_dataset_with_bias(
        "digits-unit",
        pixels,
        labels,
        np.arange(len(pixels)) % 5 == 0,
        "scikit-learn: test part of Optical Recognition of Handwritten Digits "
        "(E. Alpaydin and C. Kaynak, 1998, UCI), rows of norm 1",
    )


@datasets.register("gaussian-classes")
def gaussian_classes(
    *,
    classes: int = 3,
    dim: int = 10,
    per_class: int = 200,
    spread: float = 0.5,
    seed: int = 0,
) -> Dataset:
    """Synthetic Gaussian clusters around random points on the unit sphere.

    Args:
        classes: Number of classes, >= 2.
        dim: Number of features, >= 1.
        per_class: Training samples per class. The test set has a quarter as many, and
            at least one.
        spread: Standard deviation of a cluster in each feature, >= 0.
        seed: Seed of the centres and the samples.

    Returns:
        ``classes * per_class`` training samples; inputs ``(R, dim)`` float32.
    """
    validate.integer(classes=classes, at_least=2)
    validate.integer(dim=dim, per_class=per_class, at_least=1)
    validate.number(spread=spread, at_least=0)
    validate.integer(seed=seed, at_least=0)
    sizes = per_class, max(1, per_class // 4)
    check_limit(LOAD_BYTES, 8 * classes * (sum(sizes) + 1) * dim, "gaussian-classes")
    rng = RngTree(seed).child("gaussian-classes").numpy("data-split")
    centres = rng.standard_normal((classes, dim))
    centres /= np.linalg.norm(centres, axis=1, keepdims=True)
    parts = []
    for size in sizes:
        labels = np.tile(np.arange(classes), size)
        noise = rng.standard_normal((len(labels), dim))
        inputs = (centres[labels] + spread * noise).astype(np.float32)
        parts.append(
            _select_samples(inputs, labels, np.ones(len(labels), dtype=np.bool_))
        )
    return Dataset(
        train=parts[0],
        test=parts[1],
        num_classes=classes,
        name="gaussian-classes",
        source=f"drawn here: {classes} classes in {dim} dimensions, spread "
        f"{spread:g}, seed {seed}",
    )


def held_out(
    labels: NDArray[np.integer], name: str, share: float = _TEST_SHARE
) -> NDArray[np.bool_]:
    """Return the test mask ``(R,)`` of a deterministic stratified split.

    ``name`` seeds the split, which holds out the fraction ``share`` of each class.
    """
    rng = RngTree(name).numpy("data-split")
    test = np.zeros(len(labels), dtype=np.bool_)
    for label in np.unique(labels):
        rows = rng.permutation(np.flatnonzero(labels == label))
        test[rows[: round(share * len(rows))]] = True
    return test


def held_out_by_record(
    strata: NDArray[np.integer], record: Index, name: str, share: float
) -> NDArray[np.bool_]:
    """Return a test mask ``(R,)`` that holds out all samples of a record or none.

    ``record`` numbers each sample's record, in order of appearance. A record counts for
    the stratum of its first sample, unless the strata are too small to hold out any.
    """
    first = np.unique(record, return_index=True)[1]
    test = held_out(strata[first], name, share)
    if len(first) < len(record) and test.mean() < share / 2:
        test = held_out(np.zeros_like(first), name, share)
    return test[record]


def _unit_norm_dataset_with_bias(
    name: str,
    inputs: NDArray[np.float64],
    labels: NDArray[np.integer],
    test: NDArray[np.bool_],
    source: str,
) -> Dataset:
    """Build a dataset of samples ``(x / ||x||, 1) / sqrt 2`` with norm bound 1."""
    rows = inputs / np.linalg.norm(inputs, axis=1, keepdims=True)
    rows = np.column_stack([rows, np.ones(len(rows))]) / np.sqrt(2)
    rows *= 1 - 2.0**-48  # otherwise rounding may leave a norm just above 1
    return Dataset(
        train=_select_samples(rows, labels, ~test),
        test=_select_samples(rows, labels, test),
        num_classes=int(labels.max()) + 1,
        name=name,
        source=source,
        norm_bound=1.0,
    )


def _select_samples(
    inputs: NDArray[np.floating], labels: NDArray[np.integer], keep: NDArray[np.bool_]
) -> TensorBatch:
    return TensorBatch(
        torch.from_numpy(inputs[keep]),
        torch.from_numpy(labels[keep].astype(np.int64)),
    )


def _hash_batches(*parts: TensorBatch) -> str:
    digest = sha256()
    for part in parts:
        for tensor in (part.inputs, part.labels):
            digest.update(f"|{tensor.dtype}{tuple(tensor.shape)}|".encode())
            digest.update(np.ascontiguousarray(tensor.numpy()).data)
    return digest.hexdigest()
