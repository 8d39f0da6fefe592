"""What has to hold after the last event of a sequence, for every request in it."""

import math
import re
from collections import Counter
from dataclasses import replace

import numpy as np
from sequences.events import RESTORE, Request
from sequences.settings import ROWS, dataset_like, samples
from sequences.table import covered_test_rows, forgotten_test_rows
from sequences.worlds import ONE_PEER, World

from dfl_unlearn import ForgetRequest, pairwise_epsilon, simulate
from dfl_unlearn.accounting.certificate import CLAIMED, NEVER_HAD
from dfl_unlearn.errors import DflUnlearnError, MissingInputError
from dfl_unlearn.simulation.after_requests.erasure_receipt import receipt_text
from dfl_unlearn.simulation.simulator import retrain
from dfl_unlearn.simulation.training_cache.retrained_references import retrain_without
from dfl_unlearn.unlearning.support import support_of

VIEWS = ("view", "view_joint")
ROUNDING = 1e-9
COVERED = re.compile(r"^- (\w+), .*covered by the retraining of (\w+) \(exact\)$", re.M)


class Checker:
    """Checks sequences, counts what it checked, and collects the faults."""

    def __init__(self, player):
        self.player, self.counts, self.faults = player, Counter(), []
        self._checked, self._noised_values = set(), {}

    def check(self, sequence):
        """Check a sequence and its prefixes; return whether it was accepted."""
        if len(sequence) > 1 and not self.check(sequence[:-1]):
            return False
        step = self.player.after(sequence)
        if sequence not in self._checked:
            self._checked.add(sequence)
            self.counts["refused" if step.run is None else "accepted"] += 1
            names = " > ".join(map(str, sequence))
            self.faults += [(fault, names) for fault in self._faults(sequence, step)]
        return step.run is not None

    def _faults(self, sequence, step):
        if step.run is None:
            if not isinstance(step.error, DflUnlearnError):
                yield f"foreign error: {step.error!r}"
            return
        yield from self._noise_is_fresh(sequence, step)
        yield from self._private_ledger(sequence, step)
        yield from self._pairwise_bound(step.run)
        ends = [k + 1 for k, each in enumerate(sequence) if isinstance(each, Request)]
        yield from self._receipt(sequence, ends)
        for end, claim in zip(ends, step.run.certificates, strict=True):
            issuing = self.player.after(sequence[:end])
            if end == len(sequence) and claim != step.outcome.certificate:
                yield "the run's certificate is not the one just issued"
            outcome = issuing.outcome
            rows = np.flatnonzero(outcome.request.mask(outcome.run.data)).tolist()
            rows += covered_test_rows(outcome)
            world = World(tuple(rows), outcome.request.request_id)
            if claim is not None and claim.status in CLAIMED:
                self.counts["claims"] += 1
                yield from self._two_worlds(sequence, world, claim)
                if end == len(sequence):
                    yield from self._as_issued(step, claim)
            elif end == len(sequence) and is_exact_but_pending(claim):
                yield from self._corrected_peers(sequence, world, claim)
            elif RESTORE in sequence[end:]:
                continue  # the ledger records releases, not what users put in a run
            elif end < len(sequence) and outcome.certificate is not None:
                yield from self._ledger_of_lowered(sequence, world, outcome)

    def _receipt(self, sequence, ends):
        """Check each forget set that the receipt calls covered by exact retraining."""
        run = self.player.after(sequence).run
        outcomes = [self.player.after(sequence[:end]).outcome for end in ends]
        ids = [outcome.request.request_id for outcome in outcomes]
        receipt = receipt_text(run, "run", "today", ()) if len(ends) > 1 else ""
        for covered, retraining in COVERED.findall(receipt):
            outcome = outcomes[ids.index(covered)]
            rows = np.flatnonzero(outcome.request.mask(outcome.run.data)).tolist()
            world = World((*rows, *forgotten_test_rows(outcome)), covered)
            claim = run.certificates[ids.index(retraining)]
            self.counts["claims"] += 1
            for fault in self._two_worlds(sequence, world, claim):
                yield f"covered by retraining that is {fault}"

    def _corrected_peers(self, sequence, world, claim):
        """Check that only the pending peers depend on the forget set."""
        step, twin = self.player.after(sequence), self.player.after(sequence, world)
        if twin.run is None or not self._same_training_noise(sequence, world):
            return
        self.counts["claims"] += 1
        corrected = np.setdiff1d(np.arange(len(step.models)), claim.pending_peers)
        if not step.models[corrected].equal(twin.models[corrected]):
            yield "a peer that is not pending depends on the forget set"

    def _two_worlds(self, sequence, world, claim):
        """Check that the forget set's values change nothing but hidden values."""
        step, twin = self.player.after(sequence), self.player.after(sequence, world)
        if twin.run is None:  # such a rejection is documented as a disclosure
            return
        if not self._same_training_noise(sequence, world):
            return
        seen = slice(1) if claim.scope in ONE_PEER else slice(None)
        if not step.models[seen].equal(twin.models[seen]):
            yield f"{claim.status}, but the models depend on the forget set"
        if twin.uncoupled > 2 * claim.sensitivity / min(step.run.model.l2 or 1, 1):
            yield "the models differ by more than the noise of training hides"
        shifts = [
            (float((ours.value - theirs.value).norm()), ours.sensitivity)
            for ours, theirs in zip(step.releases, twin.releases, strict=False)
        ]
        if not any(shift for shift, _ in shifts):
            return
        # Each world is within the sensitivity of the reference.
        if any(shift > 2 * bound * (1 + ROUNDING) for shift, bound in shifts):
            yield "a release differs by more than its sensitivity"
        later = step.outcome.certificate
        if later.epsilon is None or later.epsilon > claim.epsilon:
            yield "a later release of the forget set is weaker than its certificate"
        if claim.scope in VIEWS and later.scope not in VIEWS:
            yield "later messages depend on the forget set, but all are covered"

    def _same_training_noise(self, sequence, world):
        """Noise that is calibrated to the data enters the keys of later attempts."""
        return all(
            self.player.after(sequence[:end]).training_noise
            == self.player.after(sequence[:end], world).training_noise
            for end in range(len(sequence) + 1)
        )

    def _ledger_of_lowered(self, sequence, world, issued):
        """Check that an account is unbounded once its forget set has bypassed noise."""
        step, claim = self.player.after(sequence), issued.certificate
        owner = f"peer:{issued.request.peers[0]}"
        spent = bound(step.run.ledger, owner, 1e-5, world.request_id)
        if not claim.epsilon or spent == math.inf or claim.scope in ONE_PEER:
            return
        self.counts["claims"] += 1
        twin = self.player.after(sequence, world)
        if twin.run is not None and not step.models.equal(twin.models):
            yield "the ledger bounds a forget set that has bypassed the noise"

    def _as_issued(self, step, claim):
        """Check a new certificate against its messages, ledger and reference."""
        outcome = step.outcome
        declared = support_of(outcome.protocol).sums_before_release
        if claim.scope in VIEWS and step.sent_unnoised and not declared:
            yield "messages without noise, but all messages are covered"
        if step.releases and claim.scope not in (*ONE_PEER, "transcript"):
            owner = f"peer:{outcome.request.peers[0]}"
            spent = bound(outcome.ledger, owner, claim.delta, claim.request_id)
            if not 0 < spent <= claim.epsilon * (1 + 1e-3):
                yield "the ledger and the certificate disagree"
        reference = named_reference(outcome)
        if reference is not None:
            value = step.releases[0].value if step.releases else outcome.state.params
            members = slice(None) if step.releases else outcome.topology.members
            if outcome.residual_influence:  # these peers left with their old models
                members = np.setdiff1d(members, list(outcome.residual_influence))
            distance = float((value - reference.state.params)[members].norm())
            if distance > claim.sensitivity + ROUNDING:
                yield f"{claim.status}, but far from the reference that it names"

    def _noise_is_fresh(self, sequence, step):
        """Check the releases of all attempts, and the rounds of one sequence."""
        for release in step.releases:
            known = self._noised_values.setdefault(release.stream, release.value)
            random = any(
                earlier.secure
                for end in range(len(sequence) + 1)
                for earlier in self.player.after(sequence[:end]).releases
            )
            if not random and not known.equal(release.value):
                yield "the noise of a release is used for two values"
        for end in range(len(sequence)):
            if step.training_noise & self.player.after(sequence[:end]).training_noise:
                yield "the noise of private rounds is used twice"

    def _private_ledger(self, sequence, step):
        """Check that a retained sample moves the models by clipped steps alone."""
        run = step.run
        spent = bound(run.ledger, "*", 1e-5)
        if run.privacy and run.privacy.epsilon != spent:
            yield "the summary and the ledger disagree"
        if spent == math.inf:
            return
        trainers = (step.first.config.trainer, run.config.trainer)
        if min(getattr(trainer, "clip_norm", 1.0) for trainer in trainers) > ROUNDING:
            return
        self.counts["claims"] += 1
        last = step.first.data.n * ROWS - 1
        twin = self.player.after(sequence, World(changed=(last,)))
        if twin.run is not None and (step.models - twin.models).norm() > 1e-6:
            yield "the ledger bounds a sample that was read without noise"

    def _pairwise_bound(self, run):
        """Check that the bound for a noisy iteration is given for that iteration."""
        if run.config.private is None or run.carried_out:
            return
        self.counts["claims"] += 1
        table = pairwise_epsilon(run, ForgetRequest.samples(0, [0]))
        if (table["bound"] == "pairwise").any():
            fresh = simulate(run.topology, run.data, run.model, run.config)
            if not fresh.state.params.equal(run.state.params):
                yield "the pairwise bound describes another training"


def is_exact_but_pending(claim):
    pending = claim is not None and claim.status == "pending"
    return pending and claim.nominal_epsilon == 0 and len(claim.reasons) == 1


def named_reference(outcome):
    """Train the reference that a certificate names, if it is a training of the run."""
    claim, run, protocol = outcome.certificate, outcome.run, outcome.protocol
    if not getattr(getattr(protocol, "method", protocol), "coupled", True):
        return None
    if run.config.private is not None and outcome.protocol_name == "retrain":
        return None  # it has noise of its own, as with coupled=False
    if not claim.reference.startswith(("retraining", "a network trained", NEVER_HAD)):
        return None
    if claim.covers_before:
        return None
    data = outcome.data.without(outcome.request)
    if "without the data of the peers that had left" in claim.reference:
        left = np.isin(data.owner, list(outcome.residual_influence))
        data = replace(data, dropped=left | ~data.keep)
    if outcome.departed:
        assert "among the remaining peers" in claim.reference
        return retrain_without(run, data, outcome.departed)
    rebuilt = data.retained.all() and not run.joins and data.preprocessing is None
    if claim.reference != NEVER_HAD or not rebuilt:
        # A certificate says whether a departing peer still relays in its reference.
        relays = "with the departing peer as a relay" in claim.reference
        return retrain(run if relays else run.replaced(topology=outcome.topology), data)
    *peers, test = samples(data.n)
    kept = [data.keep[data.rows(i)] for i in range(data.n)]
    parts = [(x[keep], y[keep]) for (x, y), keep in zip(peers, kept, strict=True)]
    return simulate(
        run.topology, dataset_like(run, [*parts, test]), run.model, run.config
    )


def bound(ledger, owner, delta, request=None):
    """The public's epsilon of an account; one without entries bounds nothing."""
    try:
        return ledger.epsilon(owner, "public", delta, request=request)
    except MissingInputError:
        return math.inf
