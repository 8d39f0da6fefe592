"""The score of forgetting in an outcome's summary: after, before and retrained.

The simulator measures it when the summary is shown. It adds no cost and is not stored.
"""

import math
from collections.abc import Mapping
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray

from dfl_unlearn._core.array_types import Floats
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn.accounting.certificate import CLAIMED
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.preprocessing_assumptions import scaled_like
from dfl_unlearn.data.scored_backdoor import (
    ambiguous_backdoor_note,
    with_scored_backdoor,
)
from dfl_unlearn.data.stratified_samples import (
    evenly_spaced,
    stratified,
    triggered_samples,
)
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.personal_state import peers_with_operators, personalized_params
from dfl_unlearn.engine.run_device import on_run_device
from dfl_unlearn.engine.scoring.per_sample_scores import mean_scores
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.image_generator import ImageGenerator
from dfl_unlearn.models.image_judge import Judge
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.recovery_curve import MOST_PEERS
from dfl_unlearn.unlearning.summary.forgetting_note import (
    DRAWN,
    TITLES,
    TRIGGER,
    clearly_changed,
    forgetting_note,
)
from dfl_unlearn.unlearning.summary.nearest_retained import contradicted_score
from dfl_unlearn.unlearning.support import optional_method, support_of

_MOST_WORK = 1_000_000_000  # peers * samples * parameters
_MOST_SAMPLES = 1024
_LEAST_SAMPLES = 32
_LEAST_PEERS = 4


def forgets_poison(data: PeerData, request: ForgetRequest) -> bool:
    """Return whether a resolved request may remove samples that carry a trigger."""
    if data.backdoor is None:
        return False
    forgotten = data.origin[request.mask(data)]
    unknown = not data.backdoor.poisoned
    return unknown or bool(np.isin(forgotten, data.backdoor.poisoned).any())


def note_on_outcome(
    name: str,
    outcome: Outcome,
    means: Mapping[str, Mapping[str, float]],
    *,
    estimated: bool = False,
    owner: int | None = None,
) -> str:
    """Return ``forgetting_note`` for an outcome and its metrics by world."""
    # A protocol that reads no trained model can keep nothing of one.
    from_scratch = support_of(outcome.protocol).refits_preprocessing
    if outcome.request.is_nothing or outcome.status == "incomplete" or from_scratch:
        return ""
    stronger = optional_method(outcome.protocol, "stronger_setting")
    return forgetting_note(
        name,
        "none" if outcome.certificate is None else outcome.certificate.status,
        before=means["before"],
        after=means["after"],
        retrained=means["reference"],
        samples=outcome.request.size(outcome.run.data),
        estimated=estimated,
        label=outcome.label,
        stronger=stronger(outcome.run, outcome.request) if stronger else "",
        owner="" if owner is None else format_peer(outcome.run.topology.labels, owner),
    )


def needs_judging(outcome: Outcome) -> bool:
    """Return whether only its scores can show that an outcome has forgotten."""
    claim = outcome.certificate
    has_guarantee = claim is not None and claim.status in (*CLAIMED, "pending")
    from_scratch = support_of(outcome.protocol).refits_preprocessing
    return not (has_guarantee or from_scratch or outcome.request.is_nothing)


class ForgettingScores:
    """The attack success rate if poison is removed, and else the forget score."""

    def __init__(self, outcome: Outcome) -> None:
        """Choose the metric, the peers and the number of samples."""
        run = outcome.run
        self._outcome = outcome
        self._forgotten = outcome.request.mask(run.data)
        predictions = _MOST_WORK // run.model.size
        most_peers = int(np.clip(predictions // 256, _LEAST_PEERS, MOST_PEERS))
        members = outcome.members
        self._peers: list[int] = evenly_spaced(
            torch.tensor(members), most_peers
        ).tolist()
        shares = np.bincount(run.data.owner[self._forgotten], minlength=run.data.n)
        owners = members[shares[members] > 0]
        largest = np.argsort(-shares[owners], kind="stable")[:most_peers]
        self._owners: list[int] = owners[largest].tolist()
        affordable = predictions // len(self._peers)
        self._size = int(np.clip(affordable, _LEAST_SAMPLES, _MOST_SAMPLES))
        self._metric = f"forget-{run.score}"
        poisoned = run.score == "accuracy" and forgets_poison(run.data, outcome.request)
        scored = with_scored_backdoor(run.data, self._forgotten)
        if poisoned and triggered_samples(scored, 1) is not None:
            self._metric = TRIGGER
        if run.model.generates and len(self._classes_gone):
            self._metric = DRAWN

    @cached_property
    def _classes_gone(self) -> NDArray[np.int64]:
        data = self._outcome.run.data
        labels = data.store.labels.numpy()[self._forgotten]
        return np.intersect1d(labels, data.vanished_classes(self._forgotten))

    def line(self) -> dict[str, str]:
        """Return the summary's line by its heading."""
        if not self._forgotten.any():
            why = "no labelled sample is removed, so use compare to measure it"
            return {} if self._outcome.request.is_nothing else {"forgetting": why}
        means = self._means(self._peers)
        text = f"{means['after']:.4f}, before {means['before']:.4f}"
        if "reference" in means:
            text += f", retrained {means['reference']:.4f}"
        samples = len(self._samples(self._outcome.run.data))
        peers = len(self._peers)
        if self._metric == DRAWN:
            text += f" (on {peers} peers)" * (peers < len(self._outcome.members))
        elif samples == self._size or peers < len(self._outcome.members):
            text += f" (on {samples:,} samples and {peers} peers)"
        if unjudged := self.why_unjudged():
            unjudged = f"; not judged {unjudged}"
        lines = {TITLES[self._metric]: text + self._owners_score() + unjudged}
        if note := ambiguous_backdoor_note(self._outcome.run.data, self._forgotten):
            lines["backdoors"] = note
        return lines

    def note(self, name: str) -> str:
        """Return the note if half of a signal stays, on average or at an owner."""
        estimated = self._outcome.reference is None
        if not self._forgotten.any() or (estimated and np.isnan(self._expected).all()):
            return ""
        for owner in (None, *self._worst_owners):
            means = self._judged(self._peers if owner is None else [owner])
            by_world = {world: {self._metric: mean} for world, mean in means.items()}
            if note := note_on_outcome(
                name, self._outcome, by_world, estimated=estimated, owner=owner
            ):
                return note
        return ""

    def why_unjudged(self) -> str:
        """Say why the lack of a note shows nothing; "" if it does, or need not."""
        outcome = self._outcome
        if not (needs_judging(outcome) and self._forgotten.any()) or self.note(""):
            return ""
        # Other estimates of retraining can reveal a failure, but confirm no success.
        is_known = (
            outcome.reference is not None
            or self._metric in (TRIGGER, DRAWN)
            or self._is_class
        )
        groups = [self._peers, *([owner] for owner in self._owners)] if is_known else []
        samples = int(self._forgotten.sum())
        for means in map(self._judged, groups):
            if clearly_changed(
                self._metric, means["before"], means["reference"], samples
            ):
                return ""
        if outcome.reference is None:
            return "without reference=True"
        return "for lack of a clear effect of retraining"

    def _owners_score(self) -> str:
        """Describe the owner that remembers most, if it differs from the mean."""
        mean, samples = self._means(self._peers)["after"], int(self._forgotten.sum())
        for owner in self._worst_owners[:1]:
            own = self._means([owner])
            pairs = (own["after"], mean), (mean, own["after"])
            if any(clearly_changed(self._metric, *pair, samples) for pair in pairs):
                return f"; at the owner {own['after']:.4f}, before {own['before']:.4f}"
        return ""

    @cached_property
    def _worst_owners(self) -> list[int]:
        is_error = self._metric in ("forget-mse", "forget-loss")
        after = self._scores["after"].tolist()
        return sorted(self._owners, key=after.__getitem__, reverse=not is_error)

    def _means(self, peers: list[int]) -> dict[str, float]:
        return {world: float(x[peers].mean()) for world, x in self._scores.items()}

    def _judged(self, peers: list[int]) -> dict[str, float]:
        """Return ``_means``, with the estimate in place of a missing reference."""
        means = self._means(peers)
        if "reference" not in means:
            expected = np.broadcast_to(self._expected, self._outcome.run.data.n)
            means["reference"] = float(expected[peers].mean())
        return means

    @cached_property
    def _scores(self) -> dict[str, Floats]:
        outcome = self._outcome
        scores = {"after": self._score(outcome), "before": self._score(outcome.run)}
        if outcome.reference is not None:
            scores["reference"] = self._score(outcome.reference)
        return scores

    @cached_property
    def _is_class(self) -> bool:
        """Whether no retained sample has a class of the forget set."""
        run = self._outcome.run
        if run.score != "accuracy" or run.data.label_columns:
            return False
        vanished = run.data.vanished_classes(self._forgotten)
        return bool(np.isin(self._samples(run.data).labels, vanished).all())

    @cached_property
    def _expected(self) -> float | Floats:
        """An estimate of retraining's score; NaN if it may score like the original."""
        run = self._outcome.run
        data = run.data
        retained = data.keep & ~self._forgotten
        if self._metric == TRIGGER:
            data = with_scored_backdoor(data, self._forgotten)
            assert data.backdoor is not None
            poisoned = data.backdoor.poisoned
            if not poisoned or np.isin(data.origin[retained], poisoned).any():
                return math.nan  # the retain set may teach the backdoor too
            # A trigger without effect leaves the ordinary errors towards the target.
            others = data.test.labels.numpy() != data.backdoor.target
            clean = stratified(data.test, others, self._size)
            targets = torch.full_like(clean.labels, data.backdoor.target)
            return self._score(run, TensorBatch(clean.inputs, targets))
        if self._metric == DRAWN:
            return 0.0
        if run.score not in ("accuracy", "mse") or data.label_columns:
            return math.nan
        if self._is_class:
            return 0.0
        if isinstance(run.model, ModelOnGraph):  # its inputs are numbers of nodes
            return math.nan
        with limited_threads(run.config.threads):
            return contradicted_score(data, self._forgotten)

    def _samples(self, data: PeerData) -> TensorBatch:
        if self._metric != TRIGGER:
            return stratified(data.store, self._forgotten, self._size)
        samples = triggered_samples(
            with_scored_backdoor(data, self._forgotten), self._size
        )
        assert samples is not None
        return samples

    def _score(
        self, source: TrainedRun | Outcome, samples: TensorBatch | None = None
    ) -> Floats:
        """Score a source's models on its own scale of a table; NaN at other peers."""
        run = self._outcome.run
        if samples is None:
            samples = self._samples(scaled_like(run.data, source.data))
        params = personalized_params(source.state.params, source.personal)
        peers = sorted({*self._peers, *self._owners})
        by_peer = np.full(run.data.n, math.nan)
        if self._metric == DRAWN:
            assert isinstance(run.model, ImageGenerator)
            with limited_threads(run.config.threads):
                judge = Judge.of(run.model, run.data)
                by_peer[peers] = [
                    judge.drawn(x, self._classes_gone) for x in params[peers]
                ]
            return by_peer
        groups = [(run.model, params[peers])]
        if peers_with_operators(source.personal):
            groups = [
                (run.model.personalized(source.personal.get(i, {})), params[[i]])
                for i in peers
            ]
        classes = run.data.num_classes
        with limited_threads(run.config.threads), on_run_device(run.config):
            scores = [mean_scores(*group, samples, classes) for group in groups]
        by_peer[peers] = np.concatenate(scores)
        return -by_peer if run.score in ("mse", "loss") else by_peer
