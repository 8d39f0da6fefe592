"""What a protocol reads from a run, and what that costs in the ledger.

A protocol declares its sources in ``reads``; see ``engine.run_events.Source``. It is
not given older state that it has not declared. One that declares nothing is given
everything, and is taken to have read it, unless it reads only through its
``ProtocolContext``; see ``WatchedRun``.
"""

from dataclasses import replace
from typing import Any

from dfl_unlearn.accounting.certificate import CLAIMED, Certificate
from dfl_unlearn.accounting.certified_release import record_release_without_noise
from dfl_unlearn.accounting.ledger.entries import EVERYONE
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.engine.personal_state import (
    PINNED,
    UNNOISED,
    Personal,
    without_curvature_statistics,
)
from dfl_unlearn.engine.run_events import RunEvent, Source, later_events
from dfl_unlearn.engine.sample_privacy import KEEP_PRIVACY
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.privacy_spending import has_private_account
from dfl_unlearn.unlearning.support import is_custom, support_of


class WatchedRun(TrainedRun):
    """A run that turns into an ordinary one as soon as it is read directly.

    While it has not, a protocol has seen only what its ``ProtocolContext`` recorded,
    and the topology, the settings and the random streams.
    """

    def __getattribute__(self, name: str) -> Any:
        """Return an attribute; any but the public ones ends the watch."""
        if name not in ("topology", "config", "rng", "__class__"):
            WatchedRun.end(self)
        return object.__getattribute__(self, name)

    @staticmethod
    def of(run: TrainedRun) -> TrainedRun:
        """Return a watched copy of a run."""
        watched = object.__new__(WatchedRun)
        object.__getattribute__(watched, "__dict__").update(
            vars(run), _log=(run, set())
        )
        return watched

    @staticmethod
    def opened(run: TrainedRun) -> tuple[TrainedRun, set[Source]]:
        """Return the ordinary run, and the recorded sources if it is still watched."""
        watched = type(run) is WatchedRun
        return object.__getattribute__(run, "_log") if watched else (run, set())

    @staticmethod
    def end(run: TrainedRun) -> None:
        """Note that a run was read directly."""
        if type(run) is WatchedRun:
            object.__setattr__(run, "__class__", TrainedRun)


def holds_unreleased_state(state: PeerState, personal: Personal) -> bool:
    """Return whether the peers hold more than the models that they use."""
    stored = any(name != PINNED for own in personal.values() for name in own)
    return stored or UNNOISED in state.slots


def visible_to(protocol: object, run: TrainedRun) -> TrainedRun:
    """Return the run without the older state that a protocol has not declared."""
    if "curvature" not in support_of(protocol).needs:
        # They contain the forget set, and this protocol would not reduce them.
        run = replace(run, personal=without_curvature_statistics(run.personal))
    reads = support_of(protocol).reads
    return run if reads is None else without_older_state(run, reads)


def without_older_state(run: TrainedRun, reads: frozenset[Source]) -> TrainedRun:
    """Return the run without the state from before its requests, except ``reads``."""
    if not run.carried_out:
        return run
    if "training record" not in reads:
        run = replace(run, record=None)
    if "unreleased state" not in reads:
        slots = {name: x for name, x in run.state.slots.items() if name != UNNOISED}
        pinned = {
            peer: {PINNED: own[PINNED]}
            for peer, own in run.personal.items()
            if PINNED in own
        }
        run = replace(run, state=replace(run.state, slots=slots), personal=pinned)
    return run


def sources_read(protocol: object, run: TrainedRun) -> frozenset[Source] | None:
    """Return the declared sources that a run has; None if none are declared."""
    reads, run = support_of(protocol).reads, visible_to(protocol, run)
    if reads is not None and is_custom(protocol):  # nothing hides ``run.state``
        reads |= {"models"}
    if reads is not None and run.record is None:
        reads -= {"training record"}
    if reads is not None and not holds_unreleased_state(run.state, run.personal):
        reads -= {"unreleased state"}
    return reads


def charge_samples_read(
    ledger: PrivacyLedger, event: RunEvent, request_id: str
) -> None:
    """End the guarantee of private training if a request reads samples directly."""
    if event.may_read("samples") and has_private_account(ledger):
        cause = (
            "reads samples without the noise of training"
            if event.reads is not None
            else "does not declare what it reads"
        )
        remedy = f"use one of {KEEP_PRIVACY}"
        if event.reads is None:
            remedy += "; or declare its reads, e.g. reads = {'models', 'rounds'}"
        record_release_without_noise(
            ledger, request_id, EVERYONE, f"{event.protocol} {cause}", remedy
        )


def requests_read_again(run: TrainedRun, event: RunEvent) -> list[str]:
    """Return the earlier requests whose state from before the noise an event reads."""
    if event.reads is None:  # it may have read all that the run has
        held: set[Source] = {"training record"} if run.record is not None else set()
        event = replace(event, reads=frozenset({"unreleased state", *held}))
    if not (event.may_read("unreleased state") or event.may_read("training record")):
        return []
    events = (*run.events, event)
    positions = [k for k, each in enumerate(run.events) if each.kind == "request"]
    return [
        past.request_id
        for index, past in zip(positions, run.carried_out, strict=True)
        if past.certificate is not None
        and [*later_events(events, index, past.certificate)][-1][1]
    ]


def charge_older_state_read(
    ledger: PrivacyLedger, run: TrainedRun, event: RunEvent, claim: Certificate | None
) -> None:
    """End the accounts of earlier requests whose older state leaves without noise.

    ``run`` has the ledger from before the attempt. A release with noise has charged
    these accounts already, and an exact result does not depend on them.
    """
    new = ledger.entries[len(run.ledger.entries) :]
    exact = claim is not None and claim.status in CLAIMED and claim.epsilon == 0
    if exact or any(entry.owner != EVERYONE for entry in new):
        return
    attempt, exposed = ledger.attempt, requests_read_again(run, event)
    ledger.attempt = None if attempt is None else replace(attempt, again=())
    for request_id, owner in dict.fromkeys(
        (entry.request_id, entry.owner)
        for entry in run.ledger.entries
        if entry.request_id in exposed and entry.owner != EVERYONE
    ):
        record_release_without_noise(
            ledger,
            request_id,
            owner,
            f"{event.protocol} starts from state from before the noise of request "
            f"{request_id}",
            "give the protocol an epsilon, or retrain",
        )
    ledger.attempt = attempt
