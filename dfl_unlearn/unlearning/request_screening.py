"""Limits on requests and outcomes: advisory by default, enforced on demand.

Requests can be attacks: floods that exhaust a privacy budget, or samples chosen to
damage the model or to uncover a backdoor. Screening flags such requests. It proves
nothing about them, and no certificate depends on it
(``contributing/decisions/0006-screening-is-advice.md``). It is off by default; a
service that accepts untrusted requests should enable it.
"""

from dataclasses import dataclass, replace

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.errors import RequestRateError
from dfl_unlearn.simulation.simulator import peer_scores
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.contracts import Outcome


@dataclass(frozen=True, kw_only=True)
class Screening:
    """Limits on a request's size and an outcome's accuracy loss; None lifts one.

    Attributes:
        max_share: Maximum fraction of an owner's samples within a window, in (0, 1].
        window: Number of rounds over which requests are added up; requests without
            training in between always are.
        max_utility_drop: Maximum drop in mean test accuracy, as a fraction; a larger
            one holds the outcome for review. Ignored for regression or without test
            data.

    Example:
        >>> from dfl_unlearn import ForgetRequest, PeerData, Screening
        >>> from dfl_unlearn import simulate, unlearn
        >>> data = PeerData.load("digits", peers=4)
        >>> run = simulate("ring", data, "logistic", rounds=5)
        >>> request = ForgetRequest.samples(1, [0])
        >>> unlearn(run, request, "retrain", screening=Screening()).status
        'complete'
    """

    max_share: float | None = 0.1
    window: int = 100
    max_utility_drop: float | None = 0.05

    def __post_init__(self) -> None:
        """Validate the limits."""
        if self.max_share is not None:
            validate.number(max_share=self.max_share, above=0, at_most=1)
        validate.integer(window=self.window, at_least=1)
        if self.max_utility_drop is not None:
            validate.number(
                max_utility_drop=self.max_utility_drop, at_least=0, at_most=1
            )

    def describe_excess(self, run: TrainedRun, request: ResolvedRequest) -> str:
        """Describe the owner most above ``max_share``; "" if there is none."""
        if self.max_share is None:
            return ""
        gone = request.mask(run.data)
        recent = [
            past
            for past in run.carried_out
            if run.state.round - past.round < self.window
        ]
        worst, words = self.max_share, ""
        for owner in request.peers:
            before = sum(past.rows.get(owner, 0) for past in recent)
            now = int(gone[run.data.rows(owner)].sum())
            held = int(run.data.retained[owner]) + before
            if held and (now + before) / held > worst:
                worst = (now + before) / held
                peer = format_peer(run.topology.labels, owner)
                words = (
                    f"{worst:.0%} of {peer}'s samples within {self.window} "
                    f"rounds ({now} now and {before} before, of {held})"
                )
        return words

    def check(self, run: TrainedRun, request: ResolvedRequest) -> None:
        """Reject a resolved request that exceeds a limit, before anything is computed.

        The run's earlier requests count toward the limits.

        Raises:
            RequestRateError: If an owner asks for too much at once.
        """
        excess = self.describe_excess(run, request)
        if excess:
            raise RequestRateError(
                f"request {request.request_id}: asks for {excess}, above max_share "
                f"{self.max_share:.0%}; nothing was sent: ask for fewer samples, wait, "
                "or raise max_share"
            )

    def hold_if_accuracy_dropped(self, outcome: Outcome) -> Outcome:
        """Hold an outcome for review if accuracy fell too far; its budget is spent."""
        run = outcome.run
        if self.max_utility_drop is None or run.data.num_classes == 0:
            return outcome
        worlds = (run.state, run.data), (outcome.state, outcome.data)
        members = outcome.members
        before, after = (
            float(peer_scores(run.model, state.params, data)[members].mean())
            for state, data in worlds
        )
        if not before - after > self.max_utility_drop:
            return outcome
        score = "mean test accuracy" if run.score == "accuracy" else run.rising_score
        note = (
            f"held for review: {score} fell from {before:.4f} to "
            f"{after:.4f}, by more than max_utility_drop {self.max_utility_drop:g}; "
            "its privacy budget is already spent"
        )
        return replace(outcome, status="held_for_review", notes=(*outcome.notes, note))


def add_screening_advice(outcome: Outcome) -> Outcome:
    """Return the outcome, with a note if the default screening would have rejected it.

    Only the fraction of samples is checked, which is free. A request for entire peers
    gets no note, since it always asks for all samples. Neither do one or two samples,
    an outcome that changes no model, or an exact one, which has no error that could
    grow with the request.
    """
    request = outcome.request
    if request.kind == "peer" or request.is_whole_peers or outcome.guarantee.is_exact:
        return outcome
    excess = Screening().describe_excess(outcome.run, request)
    if not excess or request.size(outcome.run.data) <= 2:
        return outcome
    if outcome.state.params.equal(outcome.run.state.params) and not outcome.personal:
        return outcome
    note = f"this request is large, which may cost accuracy: {excess}"
    return replace(outcome, notes=(*outcome.notes, note))
