"""Data sets as tensors; those here need no file and no download."""

from dataclasses import dataclass, replace
from datetime import date
from functools import lru_cache
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal, Self

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._base import validate
from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn._base.limits import LOAD_BYTES, check_cap
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.labels import Value, read_labels
from dfl_unlearn.registry import Registry
from dfl_unlearn.rng import RngTree

_TEST_SHARE = 0.2


@dataclass(frozen=True, kw_only=True, eq=False)
class Dataset:
    """A data set with its rows for training and its rows for tests.

    Attributes:
        train: Rows that peers share out.
        test: Rows that no peer trains on.
        num_classes: Number of classes; 0 means regression.
        name: Registered name, or one of your own.
        source: Where it comes from, in a sentence.
        sha256: Of both parts' inputs and labels.
        feature_bound: Public bound on the size of every feature, known without
            looking at the rows, or None; images of bytes have 1 in any case.
        norm_bound: Public bound on the norm of every row, known in the same way, or
            None.
        condition: What claims on single rows take on trust of constants that the rows
            were made with; see ``scaled_by``. None where nothing is.
        labels_counted: Whether ``num_classes`` was counted in the labels.
        classes: What each class is called in the source, or None where labels are the
            numbers of the classes.
        owner: Peer that each row for training belongs to, int64, shape ``(R,)``; None
            leaves that to a partition.
        test_owner: The same for the rows for tests, -1 for those of no peer.
        peer_names: What the source calls the peers.
        texts: Whether the rows are texts in UTF-8, which ``with_features`` encodes.
        oldest: Day on which the oldest row for training was made, where it is known.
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

    def __post_init__(self) -> None:
        """Check the types, number the classes from 0, and fill the hash."""
        validate.of_type(TensorBatch, train=self.train, test=self.test)
        validate.integer(num_classes=self.num_classes, at_least=0)
        validate.of_type(str, name=self.name, source=self.source, sha256=self.sha256)
        if self.num_classes:
            self._number_classes()
        if not self.sha256:
            object.__setattr__(self, "sha256", _digest(self.train, self.test))

    @classmethod
    def of(cls, train: Any, test: Any, *, name: str = "own", **options: Any) -> Self:
        """Return rows of your own, to be split by ``PeerData.load``.

        Args:
            train: Rows that peers share out, in any form that ``PeerData.from_tensors``
                takes for a peer, e.g. a PyTorch ``Dataset``.
            test: The same for rows that no peer trains on.
            name: Shown in reports.
            **options: ``num_classes`` and ``classes`` as there, and other fields.

        Returns:
            The data set.

        Example:
            >>> x, y = torch.zeros(6, 2), torch.tensor([0, 1] * 3)
            >>> Dataset.of((x, y), (x, y)).num_classes
            2
        """
        from dfl_unlearn.data.assembly.gather import gather

        found = gather(
            [train],
            test,
            None,
            num_classes=options.pop("num_classes", None),
            classes=options.pop("classes", None),
            dtype=None,
        )
        return cls(
            train=found.store,
            test=found.test,
            num_classes=found.num_classes,
            classes=found.classes,
            labels_counted=found.labels_counted,
            name=name,
            **{"source": "rows of your own", **options},
        )

    def _number_classes(self) -> None:
        """Map labels such as 1..C to 0..C-1 where that is clear: ``data.labels``."""
        parts = {"train": self.train, "test": self.test}
        labels, known = read_labels(
            [part.labels for part in parts.values()],
            num_classes=self.num_classes,
            classes=None,
            record=lambda part, row: f"{list(parts)[part]}, record {row}",
            trained=1,
        )
        for (name, part), numbers in zip(parts.items(), labels, strict=True):
            if numbers is not part.labels:
                object.__setattr__(self, name, TensorBatch(part.inputs, numbers))
        if known.values is not None:
            object.__setattr__(self, "classes", known.values)
            object.__setattr__(self, "labels_counted", True)


def scaled_by(rows: str) -> Assumption:
    """Return what a claim takes on trust where rows are scaled by their statistics.

    Means and deviations that a forgotten row went into stay in every other row.

    Args:
        rows: Which rows the statistics are of, in words.
    """
    return Assumption(
        name="scale of the features",
        value=f"means and deviations of {rows}",
        source="assumed",
        note="taken as public: what forgotten rows did to them is not covered; scale "
        "by rows that never go, or by fixed numbers",
    )


datasets: Registry[Dataset] = Registry(
    "datasets",
    packages=(
        "dfl_unlearn.data.sources",
        "dfl_unlearn.data.formats.arrays",
        "dfl_unlearn.data.formats.vision",
        "dfl_unlearn.data.formats.parquet",
        "dfl_unlearn.data.formats.table",
    ),
)


@datasets.register("digits")
def digits() -> Dataset:
    """Handwritten digits, 1,797 images of 8 x 8 pixels, embedded in scikit-learn.

    Pixels 0..16 are divided by 16, exactly in float32. A fifth of each class, always
    the same rows, is the test set.

    Returns:
        1,438 rows to train on, 359 to test; inputs ``(R, 64)`` in [0, 1], 10 classes.
    """
    pixels, labels = _digits_file()
    test = held_out(labels, "digits")
    inputs = (pixels / 16).astype(np.float32)
    return Dataset(
        train=_rows(inputs, labels, ~test),
        test=_rows(inputs, labels, test),
        num_classes=10,
        name="digits",
        source="scikit-learn: test part of Optical Recognition of Handwritten Digits "
        "(E. Alpaydin and C. Kaynak, 1998, UCI)",
        feature_bound=1.0,
    )


@lru_cache(maxsize=1)
def _digits_file() -> tuple[NDArray[np.float64], NDArray[np.int64]]:
    """Return the pixels and labels that scikit-learn has.

    They are read from its file where that lies as usual: importing scikit-learn takes
    longer than a small run.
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
    """Breast cancer diagnosis, 569 records of 30 features, embedded in scikit-learn.

    Each feature is standardized with a mean and a standard deviation. A fifth of each
    class, always the same rows, is the test set.

    Args:
        statistics: Of which rows these are: ``test``, which no peer ever forgets, or
            ``train``, which makes every claim on single rows conditional.

    Returns:
        456 rows to train on, 113 to test; inputs ``(R, 30)``, 2 classes.
    """
    from sklearn.datasets import load_breast_cancer

    validate.one_of(("test", "train"), statistics=statistics)
    raw = load_breast_cancer()
    test = held_out(raw.target, "breast-cancer")
    known = raw.data[test if statistics == "test" else ~test]
    mean, std = known.mean(axis=0), known.std(axis=0)
    inputs = ((raw.data - mean) / std).astype(np.float32)
    return Dataset(
        train=_rows(inputs, raw.target, ~test),
        test=_rows(inputs, raw.target, test),
        num_classes=2,
        name="breast-cancer",
        source="scikit-learn: Breast Cancer Wisconsin (Diagnostic) (W. Wolberg, "
        "O. Mangasarian, N. Street and W. Street, 1993, UCI)",
        condition=scaled_by("the training rows") if statistics == "train" else None,
    )


@datasets.register("breast-cancer-unit")
def breast_cancer_unit(*, statistics: Literal["all", "test"] = "test") -> Dataset:
    """Breast cancer diagnosis with rows of norm 1, a constant among the features.

    The 30 features are standardized with means and (population) standard deviations,
    every row is scaled to norm 1, a 1 is appended and the row divided by sqrt 2. So no
    row can be longer than 1, whoever it is about, which makes constants of linear
    models **proven** (use them with ``bias=False``).

    Args:
        statistics: Of which rows means and deviations are: ``test``, which no peer
            ever forgets, or ``all`` 569, as is usual, which makes every claim on single
            rows conditional.

    Returns:
        Rows 3, 7, 11, ... to test (142), the other 427 to train on; inputs ``(R, 31)``
        float64, 2 classes.
    """
    from sklearn.datasets import load_breast_cancer

    validate.one_of(("all", "test"), statistics=statistics)
    raw = load_breast_cancer()
    test = np.arange(len(raw.data)) % 4 == 3
    known = raw.data[test] if statistics == "test" else raw.data
    made = _unit_dataset(
        "breast-cancer-unit",
        (raw.data - known.mean(axis=0)) / known.std(axis=0),
        raw.target,
        test,
        "scikit-learn: Breast Cancer Wisconsin (Diagnostic) (W. Wolberg, "
        "O. Mangasarian, N. Street and W. Street, 1993, UCI), rows of norm 1",
    )
    return replace(
        made, condition=scaled_by("all rows") if statistics == "all" else None
    )


@datasets.register("digits-unit")
def digits_unit() -> Dataset:
    """Handwritten digits with rows of norm 1, a constant among the features.

    Every image is scaled to norm 1, a 1 is appended and the row divided by sqrt 2; see
    ``breast-cancer-unit``. No statistics of the rows are used.

    Returns:
        Rows 0, 5, 10, ... to test (360), the other 1,437 to train on; inputs
        ``(R, 65)`` float64, 10 classes.
    """
    pixels, labels = _digits_file()
    return _unit_dataset(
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
    """Synthetic classes: normal clouds around random points of the unit sphere.

    Args:
        classes: Number of classes, >= 2.
        dim: Number of features, >= 1.
        per_class: Training rows per class; a quarter as many, at least one, to test.
        spread: Standard deviation of a cloud in each feature, >= 0.
        seed: Of centres and clouds.

    Returns:
        ``classes * per_class`` rows to train on; inputs ``(R, dim)`` float32.
    """
    validate.integer(classes=classes, at_least=2)
    validate.integer(dim=dim, per_class=per_class, at_least=1)
    validate.number(spread=spread, at_least=0)
    validate.integer(seed=seed, at_least=0)
    sizes = per_class, max(1, per_class // 4)
    check_cap(LOAD_BYTES, 8 * classes * (sum(sizes) + 1) * dim, "gaussian-classes")
    rng = RngTree(seed).child("gaussian-classes").numpy("data-split")
    centres = rng.standard_normal((classes, dim))
    centres /= np.linalg.norm(centres, axis=1, keepdims=True)
    parts = []
    for size in sizes:
        labels = np.tile(np.arange(classes), size)
        noise = rng.standard_normal((len(labels), dim))
        inputs = (centres[labels] + spread * noise).astype(np.float32)
        parts.append(_rows(inputs, labels, np.ones(len(labels), dtype=np.bool_)))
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
    """Return which rows are for tests: a share of each class, fixed for ever.

    Args:
        labels: Class of every row, shape ``(R,)``.
        name: Name of the data set; other names give other rows.
        share: Share of each class, in [0, 1).

    Returns:
        True for test rows, shape ``(R,)``.
    """
    rng = RngTree(name).numpy("data-split")
    test = np.zeros(len(labels), dtype=np.bool_)
    for label in np.unique(labels):
        rows = rng.permutation(np.flatnonzero(labels == label))
        test[rows[: round(share * len(rows))]] = True
    return test


def _unit_dataset(
    name: str,
    inputs: NDArray[np.float64],
    labels: NDArray[np.integer],
    test: NDArray[np.bool_],
    source: str,
) -> Dataset:
    """Return rows ``(x / ||x||, 1) / sqrt 2`` with their public bound 1."""
    rows = inputs / np.linalg.norm(inputs, axis=1, keepdims=True)
    rows = np.column_stack([rows, np.ones(len(rows))]) / np.sqrt(2)
    rows *= 1 - 2.0**-48  # rounding may leave a norm some last digits above 1
    return Dataset(
        train=_rows(rows, labels, ~test),
        test=_rows(rows, labels, test),
        num_classes=int(labels.max()) + 1,
        name=name,
        source=source,
        norm_bound=1.0,
    )


def _rows(
    inputs: NDArray[np.floating], labels: NDArray[np.integer], keep: NDArray[np.bool_]
) -> TensorBatch:
    return TensorBatch(
        torch.from_numpy(inputs[keep]),
        torch.from_numpy(labels[keep].astype(np.int64)),
    )


def _digest(*parts: TensorBatch) -> str:
    digest = sha256()
    for part in parts:
        for tensor in (part.inputs, part.labels):
            digest.update(f"|{tensor.dtype}{tuple(tensor.shape)}|".encode())
            digest.update(np.ascontiguousarray(tensor.numpy()).data)
    return digest.hexdigest()
