"""The note on an outcome whose models score clearly worse on the test set.

The mean score of at most 16 peers is compared with that of their earlier models, of the
average earlier model if all peers get one model, and of Newton's corrected models
before recovery. The requester and the owners that changed most are compared with their
own earlier models, with three times the tolerance if the whole network unlearns. The
test subset grows while the result is close. ``erase`` deletes the note.

Like the recovery curve, whose evaluations it reuses, this is measured by the simulator:
it changes no model, adds no cost, and no certificate covers it.
"""

import math
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn.data.preprocessing_assumptions import scaled_like
from dfl_unlearn.data.target_units import target_variance
from dfl_unlearn.engine.blas_threads import limited_threads
from dfl_unlearn.engine.personal_state import personalized_params
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.convergence_warnings import format_score
from dfl_unlearn.unlearning.contracts import Outcome, UnlearningProtocol
from dfl_unlearn.unlearning.protocols.fine_tune import FineTune
from dfl_unlearn.unlearning.protocols.newton.newton_fisher import NewtonFisher
from dfl_unlearn.unlearning.quick_sample import CHECK_SIZES, CURVE_PEERS, FEW_PEERS
from dfl_unlearn.unlearning.recovery_curve import RecoveryProbe, RecoveryRecorder
from dfl_unlearn.unlearning.summary.summary_scores import held_out_samples

LOST_ACCURACY = "lost-accuracy"
"""The kind of the note."""

_POINTS, _SAMPLES = 0.02, 7  # a large drop in accuracy exceeds both
_RELATIVE = 0.07  # a large change of any other score
_NEGLIGIBLE_ERROR = 1e-3  # as a fraction of the targets' variance
_SINGLE_PEER = 3  # factor on the tolerance, since training makes single peers fluctuate
_STANDARD_ERRORS = 3
_CONSENSUS = 0.1  # the models' spread, as a fraction of that before the request


@dataclass(frozen=True)
class _Drop:
    """Two scores on the same test samples; higher is better."""

    before: float
    after: float
    samples: int


def is_judged_before_recovery(protocol: UnlearningProtocol) -> bool:
    """Return False if the protocol needs its recovery rounds to forget or to repair."""
    return isinstance(protocol, NewtonFisher)


def add_accuracy_loss_note(outcome: Outcome, recorder: RecoveryRecorder) -> Outcome:
    """Add one note if the peers or an owner lost much test score on retained classes.

    ``retrain`` gets none, since it defines what the removal of the data costs. An
    outcome that is held for review already has such a note.
    """
    solver = outcome.protocol_name, outcome.chosen.get("solver")
    retrains = outcome.protocol_name == "retrain" or solver == (
        "fast-retrain",
        "gossip",
    )
    exempt = retrains or outcome.status == "held_for_review"
    if exempt or not (len(held_out_samples(outcome.run)) and len(recorder.probe.test)):
        return outcome
    with limited_threads(outcome.run.config.threads), np.errstate(all="ignore"):
        note = _LossCheck(outcome, recorder).describe()
    return replace(outcome, notes=(*outcome.notes, note)) if note else outcome


def _note(loss: str, remedy: str) -> Note:
    finding = f"lost accuracy: {loss}"
    return Note(f"{finding}; {remedy}", LOST_ACCURACY, short=finding)


class _LossCheck:
    """Compares an outcome's models with earlier ones, and with its reference if any."""

    def __init__(self, outcome: Outcome, recorder: RecoveryRecorder) -> None:
        run, reference = outcome.run, outcome.reference
        self._outcome, self._run, self._probe = outcome, run, recorder.probe
        # The models of all peers:
        self._original = personalized_params(run.state.params, run.personal)
        self._unlearned = personalized_params(outcome.state.params, outcome.personal)
        self._retrained = None if reference is None else reference.state.params
        # Each model is scored under the statistics of a table that it was trained on.
        self._original_probe = self._probe_for(run)
        self._retrained_probe = self._probe_for(reference or run)
        # The models of the probe's peers:
        assert recorder.final is not None
        self._before = self._probe.models_of(self._original)
        self._corrected = self._final = recorder.final
        if recorder.first is not None:
            self._corrected = recorder.first

    def describe(self) -> str:
        """Return the note on the most informative loss, or ""."""
        if self._acts_locally:
            return self._owner_loss() or self._mean_loss(self._final)
        return (
            self._recovery_loss() or self._mean_loss(self._final) or self._owner_loss()
        )

    def _probe_for(self, trained: TrainedRun) -> RecoveryProbe:
        data = scaled_like(self._outcome.data, trained.data)
        if data is self._outcome.data:
            return self._probe
        return RecoveryProbe(self._probe.sample.on(data))

    @cached_property
    def _acts_locally(self) -> bool:
        """Whether single peers unlearn, rather than the network as a whole."""
        if self._corrected is not self._final:
            return False
        unchanged = map(torch.equal, self._before, self._final, strict=False)
        return self._outcome.protocol_name == "at-peer" or any(unchanged)

    @cached_property
    def _reaches_consensus(self) -> bool:
        """Whether the protocol gave one model to peers that had different ones."""
        before, after = (
            math.hypot(*(float(row.dist(rows[0])) for row in rows))
            for rows in (self._before, self._corrected)
        )
        return after < _CONSENSUS * before and self._run.model.mix_block is None

    def _recovery_loss(self) -> str:
        drops = self._drops(self._corrected, self._final)
        if not drops:
            return ""
        change = f"during recovery, {self._mean} {self._format(drops[0])}"
        if self._mean_loss(self._corrected):
            too = "recovery_rounds=0 avoids that, but the correction loses accuracy too"
            return _note(change, f"{too}; {self._remedy()}")
        return _note(change, "set recovery_rounds=0")

    def _mean_loss(self, models: Tensor) -> str:
        drops = self._drops(self._before, models)
        subject, averaged = self._mean, not drops
        if averaged:
            drops = self._drops_from_average(self._original, models)
            subject = f"compared with the averaged original model, {subject}"
        if not drops:
            return ""
        if (retrained := self._retrained) is not None:
            # On non-IID data, only the average of the retrained models may be better.
            probe = self._retrained_probe
            averaged = not self._drops(probe.models_of(retrained), models, probe=probe)
            if averaged and not self._drops_from_average(
                retrained, models, probe=probe
            ):
                return ""
        loss = f"{subject} {self._format(drops[0])}"
        return _note(loss, self._remedy(averaged=averaged))

    def _drops_from_average(
        self, params: Tensor, models: Tensor, *, probe: RecoveryProbe | None = None
    ) -> dict[int, _Drop]:
        """Compare a consensus with the one that plain averaging would have given."""
        if not self._reaches_consensus:
            return {}
        return self._drops(params.mean(dim=0, keepdim=True), models, probe=probe)

    def _owner_loss(self) -> str:
        owners = self._most_changed_owners()
        scored = self._probe.peers.tolist()
        if set(owners) <= set(scored):
            index = [scored.index(owner) for owner in owners]
            before = self._probe.select(self._before, index)
            models = self._probe.select(self._final, index)
        else:
            before, models = self._original[owners], self._unlearned[owners]
        drops = self._drops(before, models, each=True)
        if drops and self._retrained is not None:
            avoidable = self._drops(
                self._retrained[owners], models, each=True, probe=self._retrained_probe
            )
            drops = {k: drop for k, drop in drops.items() if k in avoidable}
        if not drops:
            return ""
        worst = max(drops, key=lambda k: drops[k].before - drops[k].after)
        peer = format_peer(self._run.topology.labels, owners[worst])
        return _note(f"at {peer}, the {self._format(drops[worst])}", self._remedy())

    def _most_changed_owners(self) -> list[int]:
        """Return the requester and the owners that moved furthest, unless they left."""
        request = self._outcome.request
        owners = [i for i in request.peers if i in self._outcome.members]
        most = CURVE_PEERS if self._acts_locally else FEW_PEERS

        def priority(peer: int) -> tuple[bool, float]:
            distance = (self._unlearned[peer] - self._original[peer]).norm()
            return peer == request.requester, float(distance)

        return owners if len(owners) <= most else sorted(owners, key=priority)[-most:]

    def _drops(
        self,
        old: Tensor,
        new: Tensor,
        *,
        each: bool = False,
        probe: RecoveryProbe | None = None,
    ) -> dict[int, _Drop]:
        """Return the large drops of ``each`` model by row, or of their mean as row 0.

        The test subset grows until the mean of the paired differences is several
        standard errors away from the tolerance. Most outcomes need only the first.
        ``probe`` scores ``old``, unless that of the original models does.
        """
        if old.equal(new):
            return {}
        factor = _SINGLE_PEER if each and not self._acts_locally else 1
        for size in self._probe.sample.check_sizes:
            old_scores = (probe or self._original_probe).test_scores(
                old, size, each=each
            )
            new_scores = self._probe.test_scores(new, size, each=each)
            before, after = old_scores.mean(axis=1), new_scores.mean(axis=1)
            excess = before - after - factor * self._tolerance(before)
            excess[np.isfinite(before) & np.isnan(after)] = np.inf  # an overflow
            standard_error = (old_scores - new_scores).std(axis=1) / math.sqrt(size)
            margin = _STANDARD_ERRORS * standard_error
            harmless = (excess < -margin).all()
            if harmless or (size >= CHECK_SIZES[0] and (excess > margin).any()):
                break
        return {
            k: _Drop(before[k], after[k], size)
            for k in np.flatnonzero(excess > 0).tolist()
        }

    def _tolerance(self, scores: NDArray[np.float64]) -> NDArray[np.float64] | float:
        """Return the largest drop from these scores that gets no note."""
        if self._run.score == "accuracy":
            return max(_POINTS, (_SAMPLES + 0.5) / self._probe.sample.check_sizes[-1])
        least = 0.0
        if self._run.score == "mse":
            variance = target_variance(self._outcome.data, self._probe.test.labels)
            least = _NEGLIGIBLE_ERROR * variance
        return np.maximum(_RELATIVE * np.abs(scores), least)

    @property
    def _mean(self) -> str:
        scored, members = len(self._probe.peers), len(self._outcome.members)
        which = "the" if scored == members else f"the {scored} sampled"
        return f"{which} peers' mean"

    def _format(self, drop: _Drop) -> str:
        run, retained = self._run, self._probe.sample.retained_tests
        name = "error" if run.score == "mse" else run.score
        classes = "" if retained.all() else " on the retained classes"
        verb = "rose" if run.score in ("mse", "loss") else "fell"
        subset = ""
        if drop.samples < retained.sum():
            subset = f" on {drop.samples:,} of {retained.sum():,} test samples"
        return (
            f"test {name}{classes} {verb} from {format_score(run, drop.before)} to "
            f"{format_score(run, drop.after)}{subset}"
        )

    @property
    def _raises_the_rate(self) -> bool:
        """Whether ``fine-tune`` begins above the final learning rate of training."""
        protocol, config = self._outcome.protocol, self._run.config
        if not isinstance(protocol, FineTune) or protocol.learning_rate == "last":
            return False
        first = protocol.learning_rate
        if isinstance(first, str):
            first = config.local.rate(config.local.warmup, config.rounds)
        return first > config.local.rate(self._run.state.round, config.rounds)

    def _remedy(self, *, averaged: bool = False) -> str:
        retrain = "use 'retrain'" + (" and average its models" if averaged else "")
        if self._raises_the_rate:
            keep = 'set learning_rate="last", which keeps the final rate of training'
            retrain = f"{keep} but forgets less, or {retrain}"
        if self._retrained is not None:
            return f"{retrain}, which scores better"
        return (
            f"{retrain}, unless the removed data explain the loss (reference=True "
            "checks that)"
        )
