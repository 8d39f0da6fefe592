"""Encoding of raw labels as classes 0..C-1, keeping their original values.

Labels may be strings, booleans, -1 and 1, 1..C, or 0 and 255, whereas models number
classes from 0. Labels that already do so are kept even if a class has no samples, since
it may be missing by chance. Unless the user states the classes, integer labels are read
as follows:

- 1..C with all values present is shifted: label 1 becomes class 0.
- If more than half of 0..highest occur, the labels are kept and gaps are reported.
- Anything else (0 and 255; 3 and 7; -1 and 1) is a set of codes, mapped in order.

Several labels per sample are binary classes if all are 0 or 1 (multi-label), and
targets of a regression if they are other floats (multi-target). Other integers, and
arrays of several dimensions such as masks, are kept as they are for a custom loss.
"""

import logging
import re
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.errors import DataError, InvalidArgumentError

_LOG = logging.getLogger(__name__)

Value = int | str
"""The original label of a class."""

Labels = Tensor | NDArray[np.object_]
"""Numbers as a tensor, or strings as an object array; ``(R,)`` or ``(R, K)``."""

_MOST = 100_000  # maximum number of inferred classes
_FEW = 20  # with more classes, integer labels need many samples per class
_RANGE = 2**20  # labels below this are counted without sorting
_ERASED = re.compile(r"\(erased class [0-9]+\)")


@dataclass(frozen=True, kw_only=True)
class LabelEncoding:
    """The classes of a dataset and their original labels.

    Attributes:
        count: Number of classes C; 0 means regression.
        values: The original label of each class, or None if it equals the class index.
        found: Whether the classes, or that there are none, were inferred from the
            labels rather than stated.
    """

    count: int
    values: tuple[Value, ...] | None = None
    found: bool = False


def encode_labels(
    parts: Sequence[Labels],
    *,
    num_classes: int | None,
    classes: Sequence[Any] | None,
    record: Callable[[int, int], str],
    trained: int,
) -> tuple[list[Tensor], LabelEncoding]:
    """Encode labels as class indices or regression targets.

    Args:
        parts: The labels of each peer, followed by those of the test sets.
        num_classes: Number of classes, or 0 for regression; None infers it.
        classes: The labels in class order, or names for the labels 0..C-1; None infers
            them.
        record: Maps a part and a sample index to the sample's name in messages.
        trained: Number of parts that belong to peers.

    Returns:
        Each part as int64 classes or floating-point targets, and the classes.

    Raises:
        DataError: If the labels have mixed types, or one is not a valid class.
    """
    texts = [isinstance(part, np.ndarray) for part in parts]
    if any(texts) and not all(texts):
        first = texts.index(not texts[0])
        raise DataError(
            f"{record(first, 0)}: labels must be of one kind, got "
            f"{validate.safe_repr(_to_python_label(parts[first][0]))} and "
            f"{validate.safe_repr(_to_python_label(parts[0][0]))}; use only strings or "
            "only numbers"
        )
    stated = None if classes is None else _validate_classes(classes, num_classes)
    if all(texts) and parts:
        return _encode_string_labels(parts, num_classes, stated, record, trained)
    numbers = [torch.as_tensor(part) for part in parts]
    unsaid = num_classes is None and stated is None
    if any(part.ndim > 1 for part in numbers):
        return _encode_label_columns(numbers, num_classes, stated, record)
    if num_classes == 0 or (unsaid and numbers[0].is_floating_point()):
        if unsaid:
            _warn_if_targets_are_classes(numbers)
        return _to_regression_targets(numbers), LabelEncoding(count=0, found=unsaid)
    numbers = _to_integer_labels(numbers, record)
    return _encode_integer_labels(numbers, num_classes, stated, record, trained)


def erased_label(index: int) -> str:
    """Return what stands for a label that ``erase`` has removed from a run.

    Among stated classes, it receives every label that the others do not match.
    """
    return f"(erased class {index})"


def is_erased(label: object) -> bool:
    """Return whether a label is the result of ``erased_label``."""
    return isinstance(label, str) and bool(_ERASED.fullmatch(label))


def are_names(classes: Sequence[Any]) -> bool:
    """Return whether the labels of the classes are strings rather than integers."""
    return any(isinstance(label, str) and not is_erased(label) for label in classes)


def infer_classes(present: NDArray[np.int64]) -> tuple[Value, ...] | None:
    """Return each class's label by the module's rules, or None if it is the index.

    ``present`` holds the distinct integer labels, ascending; at least one.
    """
    lowest, highest, count = int(present[0]), int(present[-1]), len(present)
    from_one = lowest == 1 and count == highest
    dense = lowest >= 0 and 2 * count > highest + 1
    if count < 2 or (dense and not from_one):
        return None
    return tuple(present.tolist())


def encode_subset_labels(
    parts: Sequence[Tensor], present: NDArray[np.int64]
) -> tuple[list[Tensor], LabelEncoding]:
    """Return a subset's non-negative labels, encoded with the full table's classes.

    ``parts`` holds the training and test labels, and ``present`` the distinct labels of
    the full training table, ascending.
    """
    values = infer_classes(present)
    if values is None:
        return list(parts), LabelEncoding(
            count=implied_num_classes(present), found=True
        )
    _log_label_mapping(values)
    names = "train", "test"
    mapped = _map_to_classes(
        parts, values, lambda part, row: f"{names[part]}, sample {row}"
    )
    return mapped, LabelEncoding(count=len(values), values=values, found=True)


def targets_could_be_classes(targets: Tensor) -> bool:
    """Return whether regression targets are all integers, as class labels are."""
    return targets.equal(targets.round())


def decides_regression(forgotten: Tensor, others: Tensor) -> bool:
    """Return whether some targets make a regression of labels that are else classes.

    Integers are classes in a table or a list. Two signs or 0 and 1 are classes for a
    linear classifier even as floats; see ``models.as_model.treats_labels_as_classes``.
    """
    if not targets_could_be_classes(others):
        return False
    values = others.unique()
    if values.tolist() in ([0, 1], [-1, 1]):
        return not bool(torch.isin(forgotten, values).all())
    return not targets_could_be_classes(forgotten)


def inferred_task_assumption(*, violated: bool) -> Assumption:
    """Return the assumption that the forget set did not make the task a regression."""
    why = (
        "the labels are classes without the forget set, so the model's type reveals it"
        if violated
        else "all labels are integers, and one written with a decimal mark suffices"
    )
    return Assumption(
        name="kind of task",
        value="regression, inferred from the labels",
        source="proven" if violated else "assumed",
        state="violated" if violated else "unknown",
        note=f"{why}; give num_classes=0 with the data",
    )


def unique_labels(parts: Sequence[Tensor]) -> NDArray[np.int64]:
    """Return the distinct integer labels, ascending."""
    held = [part.numpy() for part in parts if len(part)]
    if not held:
        return np.zeros(0, np.int64)
    lowest, highest = min(map(np.min, held)), max(map(np.max, held))
    if lowest >= 0 and highest < _RANGE:
        seen = np.zeros(int(highest) + 1, dtype=np.bool_)
        for part in held:
            seen[part] = True
        return np.flatnonzero(seen).astype(np.int64)
    return np.unique(np.concatenate([np.unique(part) for part in held]))


def natural_sort_key(text: str) -> tuple[Any, ...]:
    """Return a natural sort key: ``ward 2`` comes before ``ward 10``."""
    parts = re.split(r"([0-9]+)", text)
    return tuple(
        (int(part[:4000]), "") if k % 2 else (0, part.casefold())
        for k, part in enumerate(parts)
    ), text


def _validate_classes(
    classes: Sequence[Any], num_classes: int | None
) -> tuple[Value, ...]:
    """Validate the classes that the user stated."""
    validate.of_type((list, tuple, range, np.ndarray), classes=classes)
    values = tuple(_to_python_label(value) for value in classes)
    kinds = {type(value) for value in values if not is_erased(value)}
    if len(kinds) > 1 or not kinds <= {int, str}:
        raise InvalidArgumentError(
            "classes: must be all integers or all strings, got "
            f"{validate.safe_repr(values)}; write them as they appear in the labels"
        )
    if len(set(values)) < len(values) or len(values) < 2:
        raise InvalidArgumentError(
            "classes: must be at least 2 different ones, got "
            f"{validate.safe_repr(values)}"
        )
    if num_classes not in (None, len(values)):
        raise InvalidArgumentError(
            f"num_classes: must be {len(values)}, the number of classes that are "
            f"named, got {validate.safe_repr(num_classes)}; leave it out"
        )
    return values


def _to_python_label(value: Any) -> Any:
    """Convert a label to a Python value; integer-valued numbers become ``int``."""
    if isinstance(value, Tensor | np.generic):
        value = value.item()
    if isinstance(value, float) and value.is_integer():
        return int(value)
    return int(value) if isinstance(value, bool) else value


def _to_regression_targets(parts: list[Tensor]) -> list[Tensor]:
    """Convert labels to floating-point regression targets."""
    floats = [part.dtype for part in parts if part.is_floating_point()]
    kind = floats[0] if floats else torch.float32
    return [part if part.is_floating_point() else part.to(kind) for part in parts]


def _to_integer_labels(
    parts: Sequence[Tensor], record: Callable[[int, int], str]
) -> list[Tensor]:
    """Convert labels to int64, rejecting floats that are not integers."""
    for at, part in enumerate(parts):
        if part.is_floating_point() and (wrong := part != part.round()).any():
            row = int(torch.nonzero(wrong)[0])
            raise DataError(
                f"{record(at, row)}: label must be an integer class, got "
                f"{part[row].item()}; for a regression give num_classes=0"
            )
    return [part.to(torch.int64) for part in parts]


def _warn_if_targets_are_classes(parts: Sequence[Tensor]) -> None:
    """Warn if regression targets look like class labels."""
    held = [part for part in parts if len(part)]
    if not all(bool((part == part.round()).all()) for part in held):
        return
    found = torch.unique(torch.cat([torch.unique(part) for part in held]))
    if 2 <= len(found) <= 10:
        present = found.to(torch.int64).numpy()
        values = infer_classes(present)
        _LOG.warning(
            "labels: %s are floating-point numbers and are treated as regression "
            "targets; for classes give num_classes=%d, or integer labels",
            validate.safe_repr(tuple(present.tolist())),
            implied_num_classes(present) if values is None else len(values),
        )


def _encode_integer_labels(
    parts: list[Tensor],
    num_classes: int | None,
    stated: tuple[Value, ...] | None,
    record: Callable[[int, int], str],
    trained: int,
) -> tuple[list[Tensor], LabelEncoding]:
    """Encode integer labels as classes."""
    if stated is not None and not are_names(stated):
        if stated == tuple(range(len(stated))):
            return parts, LabelEncoding(count=len(stated))
        return _map_to_classes(parts, stated, record), LabelEncoding(
            count=len(stated), values=stated
        )
    if stated is not None:  # names of classes 0..C-1; the caller checks the range
        return parts, LabelEncoding(count=len(stated), values=stated)
    if num_classes is not None and _labels_in_range(parts, num_classes):
        return parts, LabelEncoding(count=num_classes)
    present = unique_labels(parts)
    values = infer_classes(present) if len(present) else None
    if values is not None and _has_unlabelled_marker(values):
        values = None  # the caller reports the first such sample
    count = implied_num_classes(present) if values is None else len(values)
    if num_classes is not None and (num_classes != count or values is None):
        return parts, LabelEncoding(count=num_classes)  # likewise
    _check_class_count(count)
    if values is None:
        _warn_missing_classes(present, count)
    else:
        if num_classes is None:
            reject_regression_like_labels("labels", sum(map(len, parts)), count)
        _log_label_mapping(values)
        parts = _map_to_classes(parts, values, record)
    _warn_test_only_classes(parts, values, count, trained)
    return parts, LabelEncoding(count=count, values=values, found=True)


def _encode_label_columns(
    parts: list[Tensor],
    num_classes: int | None,
    stated: tuple[Value, ...] | None,
    record: Callable[[int, int], str],
) -> tuple[list[Tensor], LabelEncoding]:
    """Encode several labels per sample as binary classes or as regression targets."""
    for at, part in enumerate(parts):
        if part.shape[1:] != parts[0].shape[1:]:
            raise DataError(
                f"{record(at, 0)}: must have {parts[0].shape[1:].numel()} labels like "
                f"{record(0, 0)}, got {part.shape[1:].numel()}; give every sample the "
                "same label columns"
            )
    masks = parts[0].ndim > 2
    if num_classes not in (None, 0, 0 if masks else 2) or stated not in (
        None,
        None if masks else (0, 1),
    ):
        raise InvalidArgumentError(
            "num_classes, classes: must be left out for several labels per sample, got "
            f"{validate.safe_repr(stated or num_classes)}; each is 0 or 1, or a "
            "regression target, or "
            "a custom loss interprets it. For one-hot labels give labels.argmax(1)"
        )
    floats = any(part.is_floating_point() for part in parts)
    if masks:
        return _to_regression_targets(parts) if floats else parts, LabelEncoding(
            count=0
        )
    others = [torch.nonzero((part != 0) & (part != 1)) for part in parts]
    binary, unsaid = not any(map(len, others)), num_classes is None and stated is None
    if unsaid and not (floats or binary):
        return parts, LabelEncoding(count=0, found=True)
    if num_classes == 0 or (unsaid and floats and not binary):
        return _to_regression_targets(parts), LabelEncoding(count=0, found=unsaid)
    for at, wrong in enumerate(others):
        if len(wrong):
            row, column = wrong[0].tolist()
            raise DataError(
                f"{record(at, row)}: each of several labels must be 0 or 1, got "
                f"{parts[at][row, column].item()}; for a regression give num_classes=0"
            )
    if unsaid and all(bool((part.sum(1) == 1).all()) for part in parts):
        raise DataError(
            f"labels: must be unambiguous, got {parts[0].shape[1]} columns with a "
            "single 1 in every sample; for one-hot classes give labels.argmax(1), and "
            "for independent labels num_classes=2"
        )
    return [part.to(torch.int64) for part in parts], LabelEncoding(count=2)


def _encode_string_labels(
    parts: Sequence[Labels],
    num_classes: int | None,
    stated: tuple[Value, ...] | None,
    record: Callable[[int, int], str],
    trained: int,
) -> tuple[list[Tensor], LabelEncoding]:
    """Encode string labels as classes, in natural sort order."""
    present = sorted(
        {str(value) for part in parts for value in set(np.asarray(part))},
        key=natural_sort_key,
    )
    if num_classes == 0:
        raise DataError(
            f"{record(0, 0)}: label of a regression must be a number, got "
            f"{validate.safe_repr(present[0])}; leave num_classes out for classes"
        )
    values = tuple(present) if stated is None else stated
    if stated is None and num_classes not in (None, len(values)):
        raise DataError(
            f"num_classes: must be {len(values)}, the number of different labels, got "
            f"{num_classes}; name all classes with classes=(...), or leave it out"
        )
    if stated is None:
        _check_class_count(len(values))
        if len(values) < 2:
            raise DataError(
                "labels: must be of at least 2 classes, got "
                f"{validate.safe_repr(values)} alone; name all classes with "
                "classes=(...)"
            )
        _log_label_mapping(values)
        warn_similar_names("labels", values)
    mapped = _map_to_classes(parts, values, record)
    if stated is None:
        _warn_test_only_classes(mapped, values, len(values), trained)
    return mapped, LabelEncoding(count=len(values), values=values, found=stated is None)


def _map_to_classes(
    parts: Sequence[Labels],
    values: tuple[Value, ...],
    record: Callable[[int, int], str],
) -> list[Tensor]:
    """Map each label to the index of its class."""
    codes = {value: code for code, value in enumerate(values)}
    other = next((code for value, code in codes.items() if is_erased(value)), -1)
    mapped = []
    for at, part in enumerate(parts):
        array = np.asarray(part)
        if are_names(values) and array.dtype != np.object_:
            array = array.astype(str)
        found, where = np.unique(array, return_inverse=True)
        numbers = np.array(
            [codes.get(_to_python_label(v), other) for v in found], dtype=np.int64
        )
        out = numbers[where] if len(found) else np.zeros(0, np.int64)
        if (out < 0).any():
            row = int(np.argmin(out))
            raise DataError(
                f"{record(at, row)}: label must be one of "
                f"{validate.safe_repr(values)}, got "
                f"{validate.safe_repr(_to_python_label(array[row]))}; correct it, or "
                "name it among the classes"
            )
        mapped.append(torch.from_numpy(out))
    return mapped


def reject_regression_like_labels(what: str, rows: int, count: int) -> None:
    """Reject integer labels that imply many classes with few samples each."""
    if count > _FEW and rows < 10 * count:
        raise DataError(
            f"{what}: must be unambiguous, got integers of {count} classes in {rows} "
            "samples; for a regression give num_classes=0, for classes "
            f"num_classes={count} or classes=[...]"
        )


def _labels_in_range(parts: Sequence[Tensor], count: int) -> bool:
    return all(
        int(part.min()) >= 0 and int(part.max()) < count for part in parts if len(part)
    )


def implied_num_classes(present: NDArray[np.int64]) -> int:
    """Return the largest label plus one, and at least 2."""
    return max(2, 1 + int(present[-1])) if len(present) else 2


def _check_class_count(count: int) -> None:
    if count > _MOST:
        raise DataError(
            f"labels: must be of at most {_MOST} classes, got {count}; give targets of "
            "a regression as floating-point numbers"
        )


def _has_unlabelled_marker(values: tuple[Value, ...]) -> bool:
    """Return whether a single negative label may mean "unlabelled"."""
    below = [value for value in values if int(value) < 0]
    return len(below) == 1 and values != (-1, 0, 1) and (len(values) > 2 or 0 in values)


def _log_label_mapping(values: tuple[Value, ...]) -> None:
    """Log the label-to-class mapping; as a warning if it renumbers integers."""
    told = ", ".join(
        f"{validate.safe_repr(value)} is class {k}"
        for k, value in enumerate(values[:10])
    )
    if len(values) > 10:
        told += f", ... ({len(values)} classes)"
    if values == (-1, 0, 1):
        told += "; if -1 marks unlabelled samples, leave them out"
    elif isinstance(values[0], int) and values[0] >= 0:
        told += f"; to keep the numbers give num_classes={int(values[-1]) + 1}, "
        told += "for a regression 0"
    quiet = isinstance(values[0], str) or values == (-1, 1)
    _LOG.log(logging.INFO if quiet else logging.WARNING, "labels: %s", told)


def warn_similar_names(what: str, names: Sequence[Value]) -> None:
    """Warn about names that differ only in spacing, case, width or punctuation."""
    seen: dict[str, Value] = {}
    for name in names:
        plain = "".join(unicodedata.normalize("NFKC", str(name)).split()).casefold()
        other = seen.setdefault(plain.strip("'\"").rstrip(".,;:") or plain, name)
        if other != name:
            _LOG.warning(
                "%s: %s and %s are treated as different; spell them identically if "
                "they are the same",
                what,
                validate.safe_repr(other),
                validate.safe_repr(name),
            )


def _warn_missing_classes(present: NDArray[np.int64], count: int) -> None:
    missing = np.setdiff1d(np.arange(count), present)
    if len(present) > 1 and len(missing):
        _LOG.warning(
            "labels: no sample has class %s; %d classes are kept, as it may be "
            "missing by chance: give num_classes=%d, or classes=%s to leave it out",
            ", ".join(map(str, missing[:10].tolist())),
            count,
            count,
            validate.safe_repr(tuple(present.tolist())),
        )


def _warn_test_only_classes(
    parts: Sequence[Tensor],
    values: tuple[Value, ...] | None,
    count: int,
    trained: int,
) -> None:
    """Warn about classes that occur in the test set but at no peer."""
    known, tested = unique_labels(parts[:trained]), unique_labels(parts[trained:])
    missing = np.setdiff1d(tested, known).tolist()
    if missing and count:
        names = [values[k] if values else k for k in missing]
        _LOG.warning(
            "labels: the test set has class %s, which no peer has; no model can "
            "learn it",
            ", ".join(validate.safe_repr(name) for name in names[:10]),
        )
