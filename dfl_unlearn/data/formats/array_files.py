"""A custom dataset from a file of plain arrays."""

from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.array_file import read_arrays
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.datasets import Dataset, datasets, held_out
from dfl_unlearn.data.labels import encode_labels, implied_num_classes, unique_labels
from dfl_unlearn.data.source_records import SourceRecords
from dfl_unlearn.errors import DataError, InputFileError

_TRAIN, _TEST = ("inputs", "labels"), ("test_inputs", "test_labels")


@datasets.register("arrays")
def arrays(
    *,
    file: str | Path,
    num_classes: int | None = None,
    test_share: float = 0.2,
    feature_bound: float | None = None,
    norm_bound: float | None = None,
    map_labels: bool = True,
    split: Literal["random", "stratified"] = "random",
) -> Dataset:
    """Custom arrays from a .npz or .safetensors file, read under strict limits.

    The file contains ``inputs`` ``(R, ...)`` (uint8 images, or float32 or float64
    features) and ``labels`` ``(R,)`` (integers for classification, floats for
    regression) or ``(R, K)``, and optionally ``test_inputs`` and ``test_labels``. See
    ``_core.files.array_file.read_arrays`` for the files that are rejected.

    Args:
        file: The file.
        num_classes: Number of classes, or 0 for regression; None infers it (see
            ``data.labels``).
        test_share: If the file has no test set, the fraction in [0, 1) to hold out.
            The split is deterministic.
        feature_bound: Public bound on the absolute value of every feature, or None.
        norm_bound: Public bound on the norm of every sample, or None.
        map_labels: Whether to map labels such as 1..C, or 0 and 255, to 0..C-1.
            Otherwise every integer up to the largest label is a class.
        split: ``random`` holds out samples by their position. ``stratified`` holds out
            ``test_share`` of each class, which makes guarantees conditional.

    Returns:
        The dataset.

    Raises:
        InputFileError: If the file holds other arrays.
        DataError: If the arrays are inconsistent.
    """
    validate.of_type((str, Path), file=file)
    validate.number(test_share=test_share, at_least=0, below=1)
    validate.one_of(("random", "stratified"), split=split)
    where = validate.safe_path(file)
    found = read_arrays(file)
    if set(found) not in (set(_TRAIN), {*_TRAIN, *_TEST}):
        got = ", ".join(validate.strip_control_chars(key)[:80] for key in sorted(found))
        raise InputFileError(
            f"{where}: must hold the arrays inputs and labels, and test_inputs and "
            f"test_labels or neither, got {got or 'none'}; save them under these names"
        )
    inputs, labels = (found[key] for key in _TRAIN)
    rows = labels.shape[:1] if labels.ndim < 3 else ()
    if inputs.ndim < 2 or rows != inputs.shape[:1] or not len(labels):
        raise DataError(
            f"{where}: inputs must have the shape (samples, ...) and labels "
            f"(samples,) or (samples, K), got {inputs.shape} and {labels.shape}; give "
            "one label or one vector each"
        )
    single = labels.ndim == 1 and not np.issubdtype(labels.dtype, np.floating)
    test, by_labels = None, single and split == "stratified"
    if set(found) == set(_TRAIN):
        strata = labels if by_labels else np.zeros(len(labels), np.int64)
        test = held_out(strata, "arrays", test_share)
        parts = [(inputs[~test], labels[~test]), (inputs[test], labels[test])]
    else:
        parts = [(inputs, labels), (found[_TEST[0]], found[_TEST[1]])]
    batches = [_to_batch(where, *part) for part in parts]
    highest = None
    if num_classes is None and not (
        map_labels or batches[0].is_regression or labels.ndim > 1
    ):
        highest = implied_num_classes(
            unique_labels([batch.labels for batch in batches])
        )
    numbers, known = encode_labels(
        [batch.labels for batch in batches],
        num_classes=num_classes if highest is None else highest,
        classes=None,
        record=lambda part, row: f"{where}: {('train', 'test')[part]}, sample {row}",
        trained=1,
    )
    train, tested = (
        TensorBatch(batch.inputs, classes)
        for batch, classes in zip(batches, numbers, strict=True)
    )
    source = f"the file {Path(file).name}"
    records = SourceRecords.in_order(source, len(labels), len(tested))
    if test is not None:
        records = replace(
            records,
            train_origin=np.flatnonzero(~test),
            test_origin=np.flatnonzero(test),
            by_labels=by_labels and test_share > 0,
        )
    return Dataset(
        train=train,
        test=tested,
        num_classes=known.count,
        classes=known.values,
        name="arrays",
        source=source,
        feature_bound=feature_bound,
        norm_bound=norm_bound,
        labels_counted=known.found or highest is not None,
        column_targets=labels.shape[1:] == (1,),
        held_out=test,
        records=records,
    )


def _to_batch(where: str, inputs: NDArray[Any], labels: NDArray[Any]) -> TensorBatch:
    """Convert arrays to a batch; integer labels become int64."""
    if not np.issubdtype(labels.dtype, np.floating):
        labels = labels.astype(np.int64)
    if labels.shape[1:] == (1,):
        labels = labels[:, 0]
    pair = (torch.from_numpy(np.ascontiguousarray(part)) for part in (inputs, labels))
    try:
        return TensorBatch(*pair)
    except DataError as error:
        raise DataError(f"{where}: {error}") from error
