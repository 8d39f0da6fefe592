"""Non-members for membership inference, matched to the forget set by class.

Without matching, an attack would distinguish classes rather than membership. The
non-members are test samples. They belong to no peer, so when a user's or a peer's data
are unlearned they are other users' data, as the comparison requires.
"""

from dataclasses import dataclass

import numpy as np
import torch

from dfl_unlearn._core.array_types import Index
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView, Subset

ROWS = 2000
"""Maximum samples per side of an attack; more are subsampled within each class."""
MOST = 2000
"""Maximum number of non-members in one comparison."""

_DRAW = 1  # draw index within the RNG purpose "attack"
_DRAW_WITHOUT_CLASSES = 0
_FIRST_UNDERSAMPLING = 16


@dataclass(frozen=True, kw_only=True, eq=False)
class MatchedSamples:
    """Members and non-members with the same class distribution.

    Attributes:
        view: The view they were sampled from.
        members: k forget samples: all of them, up to ``ROWS`` in total and up to the
            number of test samples in each class.
        others: ``times * k`` test samples, ``times`` as many of every class.
        times: An integer, so that the class distributions match exactly.
    """

    view: EvaluationView
    members: TensorBatch
    others: TensorBatch
    times: int

    def generator(self, draw: int) -> np.random.Generator:
        """Return the random generator of an attack's subsample ``draw``, from 0."""
        return _attack_rng(self.view, _FIRST_UNDERSAMPLING + draw)

    def subsample_nonmembers(self, rng: np.random.Generator) -> Index:
        """Return sorted indices into ``others`` of k class-matched non-members.

        ``rng`` is not consumed if all non-members are taken.
        """
        if self.times == 1:
            return np.arange(len(self.others))
        classes = class_labels(self.others)
        parts = [
            rng.choice(rows, len(rows) // self.times, replace=False)
            for rows in (np.flatnonzero(classes == c) for c in np.unique(classes))
        ]
        return np.sort(np.concatenate(parts))


def matched_nonmembers(view: EvaluationView) -> MatchedSamples:
    """Sample non-members that match the forget set, once per request.

    All peers and models share them. Classes are the training labels, wrong ones
    included; a regression has one class. Each side has at least one sample.

    Returns:
        The members and their matched non-members.

    Raises:
        MissingInputError: If no class of the forget set has test samples.
    """
    forgotten, tests = view.rows("forget"), view.rows("test")
    places = view.cache.get(
        ("matched", len(forgotten), len(tests)),
        lambda: _member_and_nonmember_indices(view, forgotten, tests),
        common=True,
    )
    inside, outside = places[0], places[1:].flatten()
    return MatchedSamples(
        view=view,
        members=Subset.of(forgotten, inside),
        others=Subset.of(tests, outside),
        times=len(places) - 1,
    )


def _member_and_nonmember_indices(
    view: EvaluationView, forgotten: TensorBatch, tests: TensorBatch
) -> torch.Tensor:
    """Return indices ``(1 + times, k)``: members first, then non-members."""
    rng = _attack_rng(view, _DRAW)
    inside, outside = class_labels(forgotten), class_labels(tests)
    classes, counts = np.unique(inside, return_counts=True)
    free = np.array([(outside == c).sum() for c in classes])
    counts = np.minimum(counts, free)
    if not counts.any():
        raise MissingInputError(
            "test: must have samples of a class in the forget set to compare with, "
            f"got none of {', '.join(map(str, classes))}; add such test samples to "
            "the data"
        )
    if counts.sum() > ROWS:
        counts = np.maximum(counts * ROWS // counts.sum(), counts > 0)
    some = counts > 0
    times = int((free[some] // counts[some]).min())
    times = max(1, min(times, MOST // int(counts.sum())))

    def drawn(found: Index, factor: int) -> Index:
        parts = [
            rng.choice(np.flatnonzero(found == c), factor * k, replace=False)
            for c, k in zip(classes, counts, strict=True)
        ]
        return np.sort(np.concatenate(parts)).reshape(factor, -1)

    return torch.from_numpy(np.concatenate([drawn(inside, 1), drawn(outside, times)]))


def loss_attack_samples(view: EvaluationView) -> tuple[TensorBatch, TensorBatch] | None:
    """Return the members and non-members of a loss attack.

    For classes and numeric targets they come from ``matched_nonmembers``; the result is
    None if no forget class has test samples. For others, such as texts, they are the
    entire forget set and equally many test samples, or all if there are fewer.
    """
    forgotten, tests = view.rows("forget"), view.rows("test")
    if view.data.num_classes or forgotten.is_regression:
        try:
            rows = matched_nonmembers(view)
        except MissingInputError:
            return None
        return rows.members, rows.others
    count = min(len(forgotten), len(tests))
    drawn = _attack_rng(view, _DRAW_WITHOUT_CLASSES).choice(
        len(tests), count, replace=False
    )
    index = torch.from_numpy(np.sort(drawn))
    return forgotten, Subset.of(tests, index)


def subsample_evenly(batch: TensorBatch, most: int = ROWS) -> TensorBatch:
    """Return at most ``most`` evenly spaced samples of a batch, in order."""
    if len(batch) <= most:
        return batch
    index = torch.arange(most) * len(batch) // most
    return Subset.of(batch, index)


def class_labels(batch: TensorBatch) -> Index:
    """Return the labels; zeros in a regression, which has one class."""
    classless = batch.is_regression or batch.label_columns
    labels = torch.zeros(len(batch)) if classless else batch.labels
    classes: Index = labels.long().numpy()
    return classes


def _attack_rng(view: EvaluationView, draw: int) -> np.random.Generator:
    rng = view.outcome.run.rng
    return rng.numpy("attack", request=view.request.request_id, draw=draw)
