"""Figure data on a sequence of requests: a curve per protocol, with a row per step."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn.accounting.guarantee_statement import NO_REQUEST, GuaranteeStatement
from dfl_unlearn.evaluation.stream_results import FELL_BEHIND
from dfl_unlearn.evaluation.training_scores import EPSILON
from dfl_unlearn.reporting.figure_data.spent_epsilon import SpentEpsilon
from dfl_unlearn.reporting.figure_data.training import (
    check_same_score,
    protocols_of,
    scores_after_requests,
    with_unknown_costs,
)
from dfl_unlearn.reporting.results.attempts import CaseAttempt
from dfl_unlearn.reporting.results.comparison_rows import Row
from dfl_unlearn.reporting.results.method_styles import ProtocolName
from dfl_unlearn.reporting.results.stream_trials import merged_steps
from dfl_unlearn.reporting.results.trial import Trial
from dfl_unlearn.simulation.trained_run import TrainedRun


@dataclass(frozen=True, kw_only=True)
class RequestCurve:
    """One protocol's steps.

    Attributes:
        name: Its entry in the legend.
        method: What chooses its style; "" for the reference.
        rows: One per request, over the runs that served it.
        refused: For each run that ended early, the number of the request it refused.
        behind: Likewise, the request after which it first fell behind the reference.
    """

    name: str
    method: str
    rows: Sequence[Row]
    refused: Sequence[int] = ()
    behind: Sequence[int] = ()

    @property
    def claim(self) -> GuaranteeStatement:
        """The weakest guarantee, also of the runs that ended before the last step."""
        claims = [row.statement for row in self.rows]
        return GuaranteeStatement.weakest(claims or [NO_REQUEST])


def stream_curves(trials: Sequence[Trial]) -> list[RequestCurve]:
    """Return the curves of one setting's streams, and then that of the reference."""
    curves = []
    for name, own in grouped((t.method, t) for t in trials if t.stream).items():
        ends = [(t, t.stream) for t in own if t.stream]
        rows = merged_steps([stream.steps for _, stream in ends])
        label = own[0].protocol
        curve = RequestCurve(
            name=name,
            method=rows[0].styled_name if rows else ProtocolName.of(name, label),
            rows=rows,
            refused=[len(stream.steps) + 1 for t, stream in ends if t.reason],
            behind=[
                stream.capacity.requests + 1
                for _, stream in ends
                if stream.capacity and stream.capacity.cause == FELL_BEHIND
            ],
        )
        curves.append(curve)
    runs = {trial.seed: trial.stream.reference for trial in trials if trial.stream}
    is_drawn = any(
        x.name == "retrain" or (x.rows and all(r.is_retraining for r in x.rows))
        for x in curves
    )
    if any(runs.values()) and not is_drawn:
        rows = merged_steps(list(runs.values()))
        count = max(trial.stream.length for trial in trials if trial.stream)
        refused = [len(steps) + 1 for steps in runs.values() if len(steps) < count]
        curves.append(
            RequestCurve(name="retrained", method="", rows=rows, refused=refused)
        )
    return curves


def run_curves(runs: Mapping[str, TrainedRun]) -> list[RequestCurve]:
    """Return a curve for each run, over the requests that were applied to it."""
    check_same_score(runs)
    curves = []
    for number, (name, run) in enumerate(runs.items()):
        protocols = set(protocols_of(run))
        curve = RequestCurve(
            name=with_unknown_costs(name, run),
            # A run with one protocol counts as a variant of it, and so has its colour.
            method=f"{protocols.pop() if len(protocols) == 1 else name} ({number})",
            rows=merged_steps([list(_applied_requests(name, run))]),
        )
        curves.append(curve)
    return curves


def _applied_requests(name: str, run: TrainedRun) -> Iterator[Trial]:
    """Yield the steps of a run, with the guarantees as they stand at its end."""
    points = [point for point in SpentEpsilon.of(name, run).points if point.request]
    sign = -1 if run.score in ("mse", "loss") else 1
    sent, spent, claims = 0.0, 0.0, []
    for past, point, score in zip(
        run.carried_out, points, scores_after_requests(run), strict=True
    ):
        assert point.request is not None
        sent += past.summary.bytes if past.summary else math.nan
        spent = max(spent, point.request.epsilon)
        claims.append(point.request.claim)
        attempt = CaseAttempt(
            name=name,
            label=point.request.protocol,
            request=past.request_id,
            certificate=None,
            standing=GuaranteeStatement.weakest(claims),
            retained_epsilon=point.epsilon if run.privacy else None,
        )
        scores = {f"test-{run.score}": sign * score, "cost-payload-bytes": sent}
        after = scores | {EPSILON: spent}
        yield Trial(method=name, seed=0, attempt=attempt, scores={"after": after})
