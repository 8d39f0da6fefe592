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
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.preprocessing_assumptions import scaled_like
from dfl_unlearn.data.scored_backdoor import (
    ambiguous_backdoor_note,
    with_scored_backdoor,
)
from dfl_unlearn.data.stratified_samples import stratified
from dfl_unlearn.data.target_units import error_unit
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.personal_state import peers_with_operators, personalized_params
from dfl_unlearn.engine.scoring.per_sample_scores import mean_scores
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.models.image_generator import ImageGenerator
from dfl_unlearn.models.image_judge import Judge
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.quick_sample import QuickSample
from dfl_unlearn.unlearning.summary.forgetting_note import (
    DRAWN,
    TITLES,
    TRIGGER,
    clearly_changed,
    forgetting_note,
)
from dfl_unlearn.unlearning.summary.nearest_retained import contradicted_score
from dfl_unlearn.unlearning.support import support_of


def forgets_poison(data: PeerData, request: ResolvedRequest) -> bool:
    """Return whether a resolved request may remove samples that carry a trigger."""
    if data.backdoor is None:
        return False
    forgotten = data.origin[request.mask(data)]
    if not data.backdoor.poisoned:  # unknown, so any sample may carry the trigger
        return True
    return bool(np.isin(forgotten, data.backdoor.poisoned).any())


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
    stronger_setting = ""
    if suggest := support_of(outcome.protocol).stronger_setting:
        stronger_setting = suggest(outcome.run, outcome.request)
    owner_name = ""
    if owner is not None:
        peer = format_peer(outcome.run.topology.labels, owner)
        owner_name = f"{_an_owner(outcome)}, {peer}"
    return forgetting_note(
        name,
        "none" if outcome.certificate is None else outcome.certificate.status,
        before=means["before"],
        after=means["after"],
        retrained=means["reference"],
        samples=outcome.request.size(outcome.run.data),
        estimated=estimated,
        label=outcome.label,
        stronger=stronger_setting,
        owner=owner_name,
    )


def _an_owner(outcome: Outcome) -> str:
    return "the owner" if len(outcome.request.peers) == 1 else "one of the owners"


def needs_judging(outcome: Outcome) -> bool:
    """Return whether only its scores can show that an outcome has forgotten."""
    claim = outcome.certificate
    has_guarantee = claim is not None and claim.status in (*CLAIMED, "pending")
    from_scratch = support_of(outcome.protocol).refits_preprocessing
    return not (has_guarantee or from_scratch or outcome.request.is_nothing)


class ForgettingScores:
    """The attack success rate if poison is removed, and else the forget score."""

    def __init__(self, outcome: Outcome) -> None:
        """Choose the metric."""
        self._outcome = outcome
        self.sample = QuickSample(outcome.run, outcome.request, outcome.members)
        self._forgotten = self.sample.forgotten
        self._metric = self._choose_metric()

    @cached_property
    def _peers(self) -> list[int]:
        peers: list[int] = self.sample.summary_peers.tolist()
        return peers

    def _choose_metric(self) -> str:
        """Return the metric that shows best whether the forget set has an effect."""
        run = self._outcome.run
        if run.model.generates and len(self._classes_gone):
            return DRAWN  # how often a generator still draws a forgotten class
        is_poison = forgets_poison(run.data, self._outcome.request)
        if run.score == "accuracy" and is_poison and self.sample.triggered(1):
            return TRIGGER
        return f"forget-{run.score}"

    @cached_property
    def _classes_gone(self) -> NDArray[np.int64]:
        data = self._outcome.run.data
        labels = data.store.labels.numpy()[self._forgotten]
        return np.intersect1d(labels, data.vanished_classes(self._forgotten))

    def line(self) -> dict[str, str]:
        """Return the summary's line by its heading."""
        if self._outcome.request.is_nothing:
            return {}
        if not self._forgotten.any():  # e.g. only edges of a graph are removed
            why = "no labelled sample is removed, so use compare to measure it"
            return {"forgetting": why}
        means = self._means(self._peers)
        text = f"{means['after']:.4f}, before {means['before']:.4f}"
        if "reference" in means:
            text += f", retrained {means['reference']:.4f}"
        text += self._subset_remark() + self._owners_score()
        if why := self.why_unjudged():
            text += f"; not judged {why}"
        lines = {TITLES[self._metric]: text}
        if note := ambiguous_backdoor_note(self._outcome.run.data, self._forgotten):
            lines["backdoors"] = note
        return lines

    def note(self, name: str) -> str:
        """Return the note if half of a signal stays, on average or at an owner."""
        if not self._forgotten.any():
            return ""
        estimated = self._outcome.reference is None
        if estimated and np.isnan(self._expected).all():
            return ""  # nothing tells how retraining would score

        def note_on(peers: list[int], owner: int | None = None) -> str:
            means = self._judged(peers)
            by_world = {world: {self._metric: mean} for world, mean in means.items()}
            return note_on_outcome(
                name, self._outcome, by_world, estimated=estimated, owner=owner
            )

        if note := note_on(self._peers):
            return note
        # The mean can hide that an owner's own model still remembers.
        for owner in self._worst_owners:
            if note := note_on([owner], owner):
                return note
        return ""

    def why_unjudged(self) -> str:
        """Say why the lack of a note shows nothing; "" if it does, or need not."""
        outcome = self._outcome
        if not needs_judging(outcome) or not self._forgotten.any():
            return ""
        if self.note(""):  # it has been judged, and has failed
            return ""
        # Other estimates of retraining can reveal a failure, but confirm no success.
        is_retraining_known = (
            outcome.reference is not None
            or self._metric in (TRIGGER, DRAWN)
            or self._is_class
        )
        if is_retraining_known and self._retraining_has_clear_effect():
            return ""
        if outcome.reference is None:
            return "without reference=True"
        return "for lack of a clear effect of retraining"

    def _retraining_has_clear_effect(self) -> bool:
        """Return whether retraining changes the score, on average or at an owner."""
        groups = [self._peers, *([owner] for owner in self.sample.largest_owners)]
        return any(
            self._clearly_changed(means["before"], means["reference"])
            for means in map(self._judged, groups)
        )

    def _clearly_changed(self, old: float, new: float) -> bool:
        return clearly_changed(self._metric, old, new, int(self._forgotten.sum()))

    def _subset_remark(self) -> str:
        """Say on how many peers and samples it is measured, unless these are all."""
        peers = len(self._peers)
        omits_peers = peers < len(self._outcome.members)
        if self._metric == DRAWN:  # it is measured on generated images
            return f" (on {peers} peers)" if omits_peers else ""
        samples = len(self._samples(self._outcome.run.data))
        may_omit_samples = samples == self.sample.summary_forget_size
        if omits_peers or may_omit_samples:
            return f" (on {samples:,} samples and {peers} peers)"
        return ""

    def _owners_score(self) -> str:
        """Describe the owner that remembers most, if it differs from the mean."""
        if not self._worst_owners:  # all have left the network
            return ""
        mean = self._means(self._peers)["after"]
        own = self._means([self._worst_owners[0]])
        # ``clearly_changed`` tests only the direction of forgetting.
        remembers_more = self._clearly_changed(own["after"], mean)
        if remembers_more or self._clearly_changed(mean, own["after"]):
            scores = f"{own['after']:.4f}, before {own['before']:.4f}"
            return f"; at {_an_owner(self._outcome)} {scores}"
        return ""

    @cached_property
    def _worst_owners(self) -> list[int]:
        """The owners, first the one that remembers most: by high score or low error."""
        is_error = self._metric in ("forget-mse", "forget-loss")
        after = self._scores["after"].tolist()
        return sorted(
            self.sample.largest_owners, key=after.__getitem__, reverse=not is_error
        )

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
        if self._metric == TRIGGER:
            return self._success_rate_without_backdoor()
        if self._metric == DRAWN:  # a class that was never seen is never drawn
            return 0.0
        if run.score not in ("accuracy", "mse") or run.data.label_columns:
            return math.nan
        if self._is_class:  # a class that was never seen is never predicted
            return 0.0
        if isinstance(run.model, ModelOnGraph):  # its inputs are numbers of nodes
            return math.nan
        with limited_threads(run.config.threads):
            return contradicted_score(run.data, self._forgotten)

    def _success_rate_without_backdoor(self) -> float | Floats:
        """Estimate the attack success rate of retraining; NaN if poison may remain."""
        run = self._outcome.run
        retained = run.data.keep & ~self._forgotten
        data = with_scored_backdoor(run.data, self._forgotten)
        assert data.backdoor is not None
        poisoned = data.backdoor.poisoned
        if not poisoned or np.isin(data.origin[retained], poisoned).any():
            return math.nan  # the retain set may teach the backdoor too
        # A trigger without effect leaves the ordinary errors towards the target.
        others = data.test.labels.numpy() != data.backdoor.target
        clean = stratified(data.test, others, self.sample.summary_forget_size)
        targets = torch.full_like(clean.labels, data.backdoor.target)
        return self._score(run, TensorBatch(clean.inputs, targets))

    def _samples(self, data: PeerData) -> TensorBatch:
        sample, size = self.sample.on(data), self.sample.summary_forget_size
        samples = (
            sample.triggered(size) if self._metric == TRIGGER else sample.forget(size)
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
        peers = sorted({*self._peers, *self.sample.largest_owners})
        by_peer = np.full(run.data.n, math.nan)
        if self._metric == DRAWN:
            assert isinstance(run.model, ImageGenerator)
            with limited_threads(run.config.threads):
                judge = Judge.of(run.model, run.data)
                by_peer[peers] = [
                    judge.drawn(x, self._classes_gone) for x in params[peers]
                ]
            return by_peer
        if peers_with_operators(source.personal):  # each then has a model of its own
            groups = [
                (run.model.personalized(source.personal.get(i, {})), params[[i]])
                for i in peers
            ]
        else:
            groups = [(run.model, params[peers])]
        classes, unit = run.data.num_classes, error_unit(source.data)
        with limited_threads(run.config.threads), run.placement.entered():
            scores = [
                mean_scores(*group, samples, classes, unit=unit) for group in groups
            ]
        by_peer[peers] = np.concatenate(scores)
        if run.score in ("mse", "loss"):  # ``mean_scores`` negates errors
            return -by_peer
        return by_peer
