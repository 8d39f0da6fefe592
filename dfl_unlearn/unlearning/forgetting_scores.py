"""The score of forgetting in an outcome's summary: after, before and retrained.

The simulator measures it when the summary is shown. It adds no cost and is not stored.
"""

import math
from collections.abc import Mapping
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np
import torch

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.preprocessing_assumptions import scaled_like
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.personal_state import peers_with_operators, personalized_params
from dfl_unlearn.engine.run_device import on_run_device
from dfl_unlearn.engine.scoring.per_sample_scores import mean_scores
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.models.graph_interface import ModelOnGraph
from dfl_unlearn.unlearning.forgetting_note import TITLES, TRIGGER, forgetting_note
from dfl_unlearn.unlearning.nearest_retained import contradicted_score
from dfl_unlearn.unlearning.recovery_curve import (
    MOST_PEERS,
    evenly_spaced,
    stratified,
    triggered_samples,
)
from dfl_unlearn.unlearning.support import optional_method, support_of

if TYPE_CHECKING:
    from dfl_unlearn.unlearning.contracts import Outcome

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
    outcome: "Outcome",
    means: Mapping[str, Mapping[str, float]],
    *,
    estimated: bool = False,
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
        stronger=stronger(outcome.run, outcome.request) if stronger else "",
    )


class ForgettingScores:
    """The attack success rate if poison is removed, and else the forget score."""

    def __init__(self, outcome: "Outcome") -> None:
        """Choose the metric, the peers and the number of samples."""
        run = outcome.run
        self._outcome = outcome
        self._forgotten = outcome.request.mask(run.data)
        predictions = _MOST_WORK // run.model.size
        most_peers = int(np.clip(predictions // 256, _LEAST_PEERS, MOST_PEERS))
        self._peers = evenly_spaced(torch.tensor(outcome.topology.members), most_peers)
        affordable = predictions // len(self._peers)
        self._size = int(np.clip(affordable, _LEAST_SAMPLES, _MOST_SAMPLES))
        self._metric = f"forget-{run.score}"
        poisoned = run.score == "accuracy" and forgets_poison(run.data, outcome.request)
        if poisoned and triggered_samples(run.data, 1) is not None:
            self._metric = TRIGGER

    def line(self) -> dict[str, str]:
        """Return the summary's line by its heading."""
        if not self._forgotten.any():
            why = "no labelled sample is removed, so use compare to measure it"
            return {} if self._outcome.request.is_nothing else {"forgetting": why}
        means = self._means
        text = f"{means['after']:.4f}, before {means['before']:.4f}"
        if "reference" in means:
            text += f", retrained {means['reference']:.4f}"
        samples = len(self._samples(self._outcome.run.data))
        peers = len(self._peers)
        if samples == self._size or peers < len(self._outcome.topology.members):
            text += f" (on {samples:,} samples and {peers} peers)"
        return {TITLES[self._metric]: text}

    def note(self, name: str) -> str:
        """Return the note if under half of a measurable signal is gone, or ""."""
        estimated = self._outcome.reference is None
        if not self._forgotten.any() or (estimated and math.isnan(self._expected)):
            return ""
        means = self._means | ({"reference": self._expected} if estimated else {})
        by_world = {world: {self._metric: mean} for world, mean in means.items()}
        return note_on_outcome(name, self._outcome, by_world, estimated=estimated)

    @cached_property
    def _means(self) -> dict[str, float]:
        outcome = self._outcome
        means = {"after": self._mean(outcome), "before": self._mean(outcome.run)}
        if outcome.reference is not None:
            means["reference"] = self._mean(outcome.reference)
        return means

    @cached_property
    def _expected(self) -> float:
        """An estimate of retraining's score; NaN if it may score like the original."""
        run = self._outcome.run
        data = run.data
        retained = data.keep & ~self._forgotten
        if self._metric == TRIGGER:
            assert data.backdoor is not None
            poisoned = data.backdoor.poisoned
            if not poisoned or np.isin(data.origin[retained], poisoned).any():
                return math.nan  # the retain set may teach the backdoor too
            # A trigger without effect leaves the ordinary errors towards the target.
            others = data.test.labels.numpy() != data.backdoor.target
            clean = stratified(data.test, others, self._size)
            targets = torch.full_like(clean.labels, data.backdoor.target)
            return self._mean(run, TensorBatch(clean.inputs, targets))
        if run.score not in ("accuracy", "mse") or data.label_columns:
            return math.nan
        forget = self._samples(data)
        if np.isin(forget.labels, data.vanished_classes(self._forgotten)).all():
            return 0.0
        if isinstance(run.model, ModelOnGraph):  # its inputs are numbers of nodes
            return math.nan
        with limited_threads(run.config.threads):
            return contradicted_score(data, self._forgotten)

    def _samples(self, data: PeerData) -> TensorBatch:
        if self._metric != TRIGGER:
            return stratified(data.store, self._forgotten, self._size)
        samples = triggered_samples(data, self._size)
        assert samples is not None
        return samples

    def _mean(
        self, source: "TrainedRun | Outcome", samples: TensorBatch | None = None
    ) -> float:
        """Score the models of a source, under its own statistics of a table."""
        run = self._outcome.run
        if samples is None:
            samples = self._samples(scaled_like(run.data, source.data))
        params = personalized_params(source.state.params, source.personal)
        groups = [(run.model, params[self._peers])]
        if peers_with_operators(source.personal):
            groups = [
                (run.model.personalized(source.personal.get(i, {})), params[[i]])
                for i in self._peers.tolist()
            ]
        classes = run.data.num_classes
        with limited_threads(run.config.threads), on_run_device(run.config):
            scores = [mean_scores(*group, samples, classes) for group in groups]
        mean = float(np.mean(scores))
        return -mean if run.score in ("mse", "loss") else mean
