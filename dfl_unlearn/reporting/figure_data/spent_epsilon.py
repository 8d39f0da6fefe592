"""Figure data on the epsilon spent by round: of each sample, and of each forget set."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.certificate import Certificate, statement_of
from dfl_unlearn.accounting.guarantee_statement import NO_REQUEST, GuaranteeStatement
from dfl_unlearn.accounting.ledger.composition import (
    entries_by_observer,
    entries_by_request,
    entries_seen_by,
    full_collusion_observer,
    total_epsilon,
)
from dfl_unlearn.accounting.ledger.entries import EVERYONE, LedgerEntry
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.accounting.rdp import rdp_curve_of
from dfl_unlearn.engine.run_events import request_rounds
from dfl_unlearn.engine.sample_privacy import bypasses_noise
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    Series,
    evenly_spaced_indices,
)
from dfl_unlearn.reporting.figure_data.training import protocols_of
from dfl_unlearn.simulation.trained_run import TrainedRun

MOST_ROUNDS = 1000
"""A longer run is accounted at this many evenly spaced rounds."""


@dataclass(frozen=True, kw_only=True)
class ServedRequest:
    """An applied request.

    Attributes:
        request_id: Its id.
        round: The round in which it ended.
        protocol: The protocol's label.
        claim: Its guarantee for the run's present models.
        epsilon: The largest account that it charged; 0 if it is exact, and infinite
            without a guarantee.
    """

    request_id: str
    round: int
    protocol: str
    claim: GuaranteeStatement
    epsilon: float


class SpentPoint(NamedTuple):
    """The epsilon of each sample after a round, or after a request that ended."""

    round: int
    epsilon: float
    request: ServedRequest | None = None


@dataclass(frozen=True, kw_only=True)
class SpentEpsilon:
    """What one run has spent.

    Attributes:
        name: The run's label.
        points: In order of time. A round recurs if a request spent more in it.
        delta: The delta of all its epsilons.
        limit: The budget for each sample, or None.
        is_private: Whether any training added noise.
        caveat: What the epsilon of each sample assumes, or "".
    """

    name: str
    points: tuple[SpentPoint, ...]
    delta: float
    limit: float | None
    is_private: bool
    caveat: str

    @classmethod
    def of(cls, name: str, run: TrainedRun) -> SpentEpsilon:
        """Account a run's rounds."""
        spaced = evenly_spaced_indices(run.state.round + 1, MOST_ROUNDS + 1)
        privacy = run.privacy
        return cls(
            name=name,
            points=tuple(_points(run, spaced.tolist())),
            delta=run.ledger.budget.delta_max,
            limit=run.ledger.budget.cap(EVERYONE, "public") if privacy else None,
            is_private=privacy is not None,
            caveat=privacy.caveat if privacy else "",
        )

    @property
    def requests(self) -> list[ServedRequest]:
        """The applied requests, oldest first."""
        return [point.request for point in self.points if point.request]

    @property
    def per_sample(self) -> Series:
        """The epsilon of each sample; a value bounds all rounds up to its own."""
        rounds = np.array([point.round for point in self.points], dtype=np.int64)
        return Series(self.name, rounds, np.array([x.epsilon for x in self.points]))

    @property
    def per_forget_set(self) -> Series:
        """The largest epsilon of any forget set so far, after each request."""
        rounds = np.array([request.round for request in self.requests], dtype=np.int64)
        # Each forget set has an account of its own, and the budget limits the largest.
        largest = np.maximum.accumulate([request.epsilon for request in self.requests])
        return Series(self.name, rounds, largest)

    def rows(self) -> Iterator[dict[str, object]]:
        """Yield a row for each point."""
        largest = math.nan
        for round, epsilon, request in self.points:
            if request is not None:
                largest = float(np.fmax(largest, request.epsilon))
            yield {
                "series": self.name,
                "round": round,
                "epsilon": largest,
                "sample-epsilon": epsilon,
                "request": request.request_id if request else "",
                "protocol": request.protocol if request else "",
                "claim": request.claim if request else NO_REQUEST,
                "request-epsilon": request.epsilon if request else math.nan,
            }


class _SampleAccount:
    """Replays the account ``*``, which pays for all rounds before the first begins."""

    def __init__(self, run: TrainedRun) -> None:
        """Start before the first release; training without noise has no bound."""
        self._ledger = run.ledger
        self._paid: list[LedgerEntry] = []
        self.is_unbounded = run.privacy is None

    def epsilon(self, running: Sequence[LedgerEntry] = (), steps: int = 0) -> float:
        """Return the total so far, with the first ``steps`` of further releases."""
        if self.is_unbounded:
            return math.inf
        seen = list(self._paid)
        for entry in running:
            if steps <= 0:
                break
            seen.append(_first_steps(entry, steps))
            steps -= _steps(entry)
        return total_epsilon(seen, self._ledger.budget.delta_max) if seen else 0.0

    def pay(self, entries: Sequence[LedgerEntry]) -> None:
        """Count some releases in full."""
        self._paid += entries


def _points(run: TrainedRun, rounds: Sequence[int]) -> Iterator[SpentPoint]:
    """Yield the account at these rounds, and at the start and end of each request."""
    account = _SampleAccount(run)
    releases = _releases_by_span(run)
    added = request_rounds(run.events, run.state.round)
    events = [event for event in run.events if event.kind == "request"]
    served = _served_requests(run, added)
    yield SpentPoint(0, account.epsilon())

    def train(number: int, start: int, stop: int) -> Iterator[SpentPoint]:
        entries = releases.get(("training", number), [])
        for t in (t for t in rounds if start < t < stop):
            yield SpentPoint(t, account.epsilon(entries, t - start))
        # Rounds that were paid for but never run, as after early stopping, count here.
        account.pay(entries)
        if stop > start or entries:
            yield SpentPoint(stop, account.epsilon())

    reached = 0
    for number, (span, event) in enumerate(zip(added, events, strict=True)):
        yield from train(number, reached, span.start)
        entries = releases.get(("request", number), [])
        account.is_unbounded |= bypasses_noise(event)
        # Releases beyond the rounds that it added, as in retraining, count at once.
        extra = max(0, sum(map(_steps, entries)) - len(span))
        for t in (t for t in rounds if span.start < t < span.stop):
            yield SpentPoint(t, account.epsilon(entries, extra + t - span.start))
        account.pay(entries)
        yield SpentPoint(span.stop, account.epsilon(), served[number])
        reached = span.stop
    yield from train(len(added), reached, run.state.round)


def _releases_by_span(run: TrainedRun) -> dict[tuple[str, int], list[LedgerEntry]]:
    """Group the account ``*`` by request, or by the number of requests before training.

    An entry whose place is in doubt counts earlier, so that no round is understated.
    """
    numbers = {
        key: number
        for number, past in enumerate(run.carried_out)
        for key in (past.attempt, past.request_id)
        if key
    }
    stops = [span.stop for span in request_rounds(run.events, run.state.round)]
    entries = [entry for entry in run.ledger.entries if entry.owner == EVERYONE]
    placed, served = [], 0
    for entry in entries_seen_by(entries, "public"):
        number = numbers.get(entry.key or entry.request_id)
        if number is None:
            served = max(served, sum(stop <= entry.round for stop in stops))
            placed.append((("training", served), entry))
        else:
            served = max(served, number + 1)
            placed.append((("request", number), entry))
    return grouped(placed)


def _steps(entry: LedgerEntry) -> int:
    """Return the rounds of a release; any other release counts with the next round."""
    mechanism = entry.mechanism
    return mechanism.steps if isinstance(mechanism, SampledGaussianMechanism) else 0


def _first_steps(entry: LedgerEntry, steps: int) -> LedgerEntry:
    """Return a release as if it had ended after some of its rounds."""
    whole = entry.mechanism
    if not isinstance(whole, SampledGaussianMechanism) or steps >= whole.steps:
        return entry
    # Rényi divergences add up, so k rounds cost k times the curve of one.
    part = replace(whole, steps=steps)
    return replace(entry, mechanism=part, curve=rdp_curve_of(part, entry.curve.orders))


def _served_requests(run: TrainedRun, added: Sequence[range]) -> list[ServedRequest]:
    parts = zip(
        run.carried_out, added, protocols_of(run), run.certificates, strict=True
    )
    return [
        ServedRequest(
            request_id=past.request_id,
            round=span.stop,
            protocol=protocol,
            claim=statement_of(claim),
            epsilon=request_epsilon(run, number, claim),
        )
        for number, (past, span, protocol, claim) in enumerate(parts)
    ]


def request_epsilon(run: TrainedRun, number: int, claim: Certificate | None) -> float:
    """Return the largest account that a request charged, as it stood afterwards."""
    if claim is None or claim.epsilon is None:
        return math.inf
    name = run.carried_out[number].request_id
    later = {past.request_id for past in run.carried_out[number + 1 :]}
    entries = [
        entry
        for entry in run.ledger.entries
        if entry.owner != EVERYONE and entry.request_id not in later
    ]
    totals = [
        _account_epsilon(run.ledger, account)
        for owner in {entry.owner for entry in entries if entry.request_id == name}
        for account in entries_by_request(
            [entry for entry in entries if entry.owner == owner]
        ).values()
        if any(entry.request_id == name for entry in account)
    ]
    # Retraining releases nothing, nor does a protocol that relies on training's noise.
    return max(totals, default=claim.epsilon)


def _account_epsilon(ledger: PrivacyLedger, account: Sequence[LedgerEntry]) -> float:
    """Return the epsilon of the observer that has seen the most, as a budget does."""
    observers = {one for entry in account for one in entry.observers}
    is_joint = any(entry.scope in ("joint", "view_joint") for entry in account)
    if is_joint and (colluding := full_collusion_observer(account)):
        observers.add(colluding)
    views = {id(x): x for x in entries_by_observer(account, observers).values()}
    return max(total_epsilon(seen, ledger.budget.delta_max) for seen in views.values())
