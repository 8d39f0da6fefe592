"""Which classes remain after a request, and what their number reveals."""

from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.labels import (
    decides_regression,
    infer_classes,
    inferred_task_assumption,
    unique_labels,
)
from dfl_unlearn.data.target_units import original_targets

if TYPE_CHECKING:
    from dfl_unlearn.data.peer_data import PeerData

CLASSES = "number of classes"
"""Name of the assumption that the size of the model reveals no label."""


def classes_counted(
    data: "PeerData", gone: NDArray[np.bool_]
) -> tuple[Assumption, ...]:
    """Return the assumptions that a guarantee makes about the task and its classes.

    ``gone`` is the mask of the forget set, shape ``(R,)``.

    Returns:
        A violated assumption if ``num_classes`` was inferred and would differ
        without the forget set, which would change the model's outputs: a class
        would vanish, or a regression become a classification. Otherwise ``()``.
    """
    if not data.labels_counted:
        return ()
    withdrawn = torch.from_numpy(data.forgotten_tests)
    forgotten = torch.cat(
        [data.store.labels[torch.from_numpy(gone)], data.test.labels[withdrawn]]
    )
    left = [
        data.store.labels[torch.from_numpy(data.keep & ~gone)],
        data.test.labels[~withdrawn],
    ]
    if (data.test_owners < 0).all():  # otherwise they are parts of the test set
        left += [batch.labels for batch in data.own_tests or ()]
    if not data.num_classes:
        decides = decides_regression(
            original_targets(data, forgotten), original_targets(data, torch.cat(left))
        )
        return (inferred_task_assumption(violated=True),) if decides else ()
    present = unique_labels(left)
    none_vanishes = np.isin(forgotten.numpy(), present).all()
    if none_vanishes or _implies_same_classes(data, present):
        return ()
    return (
        Assumption(
            name=CLASSES,
            value="counted in the labels",
            source="proven",
            state="violated",
            note="one class occurs only in the forget set, so the size of the "
            "model reveals it; list all possible labels as classes=[...] with the "
            "data, or give num_classes if the labels are class indices",
        ),
    )


def _implies_same_classes(data: "PeerData", present: NDArray[np.int64]) -> bool:
    """Return whether these labels alone imply the same number of classes."""
    if data.classes is not None:
        return len(present) == data.num_classes
    if not len(present) or infer_classes(present) is not None:
        return False
    return max(2, int(present[-1]) + 1) == data.num_classes


def vanished_classes(data: "PeerData", gone: NDArray[np.bool_]) -> NDArray[np.int64]:
    """Return the classes of which this and earlier requests leave no sample.

    ``gone`` is the mask of the forget set, shape ``(R,)``.

    Returns:
        Class indices, ascending. Forgotten labels may have been erased, so after an
        earlier request these include any class that no peer ever held.
    """
    if not data.num_classes or data.label_columns:
        return np.zeros(0, np.int64)
    labels = data.store.labels.numpy()
    classes = np.arange(data.num_classes)
    is_left = np.isin(classes, labels[data.keep & ~gone], kind="table")
    was_held = np.isin(classes, labels[gone], kind="table") | (not data.keep.all())
    return np.flatnonzero(was_held & ~is_left)
