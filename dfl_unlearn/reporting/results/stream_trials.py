"""The trials of a stream of requests, and the rows of their steps.

A protocol's trial describes the end of the stream, and holds a trial for each step.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.notes import Note
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.accounting.guarantee_statement import NO_REQUEST
from dfl_unlearn.evaluation.metrics import info_of
from dfl_unlearn.evaluation.metrics import metrics as registry
from dfl_unlearn.evaluation.stream_results import (
    CAPACITY,
    FELL_BEHIND,
    SERVED,
    Standing,
    Stream,
    StreamResults,
)
from dfl_unlearn.reporting.results.attempts import CaseAttempt
from dfl_unlearn.reporting.results.comparison_rows import Column, Row
from dfl_unlearn.reporting.results.matching_retraining import KEPT
from dfl_unlearn.reporting.results.merged_trials import merge_trials, reference_row
from dfl_unlearn.reporting.results.missing_results import (
    ENDED,
    REFERENCE_ENDED,
    missing_reason,
)
from dfl_unlearn.reporting.results.row_frames import rows_to_frame
from dfl_unlearn.reporting.results.table_notes import with_judged_forgetting
from dfl_unlearn.reporting.results.trial import Measurement, StreamSteps, Trial
from dfl_unlearn.unlearning.cost import COST_COLUMNS
from dfl_unlearn.unlearning.summary.accuracy_loss import LOST_ACCURACY
from dfl_unlearn.unlearning.summary.outcome_frame import FORGET_SIZE

if TYPE_CHECKING:
    import pandas as pd

NO_PEERS = (
    "peers: must be False for a stream, got True; it keeps only the means over the "
    "peers. For each peer's scores after the last request, call "
    "compare(run, stream, protocol)[protocol].to_frame(peers=True)"
)
_UNCLEAR_LOSS = "unclear-loss"


def stream_trials[T: Trial](results: StreamResults, blank: T) -> Iterator[T]:
    """Yield each protocol's trial, with the other fields of ``blank``."""
    count, notes = len(results.sizes), results.notes
    blank = replace(blank, request_id="stream", named=results.named)
    units = {name: info_of(registry.get(name)).unit for name in COST_COLUMNS}
    units |= {**results.units, CAPACITY: "requests", SERVED: "requests"}
    retrained: tuple[Trial, ...] = ()
    if results.reference is not None:
        retrained = tuple(_steps(results, results.reference, blank))
        if results.reference.error:
            text = f"The reference {_reason(results.reference)}"
            notes = (*notes, Note(text, REFERENCE_ENDED))
    for stream in results.protocols:
        steps = tuple(_steps(results, stream, blank))
        capacity = results.capacity(stream) if results.reference else None
        after = {CAPACITY: float(capacity.requests)} if capacity else {}
        after[SERVED] = float(len(steps))
        attempt = steps[-1].attempt if steps else None
        scores = {"before": results.before, "after": after | _at_end(stream, count)}
        if results.reference and retrained:
            scores["reference"] = _at_end(results.reference, count)
        claim = attempt.statement if attempt else NO_REQUEST
        found = [*_losses(results, stream), *_outside_the_budget(stream)]
        found = with_judged_forgetting(
            found, stream.name, claim, scores, sum(results.sizes)
        )
        yield replace(
            blank,
            method=stream.name,
            protocol=stream.label,
            attempt=attempt,
            scores=scores,
            measurements={
                (world, name): Measurement(
                    "", units.get(name, ""), "", (), (), np.empty(0)
                )
                for world, own in scores.items()
                for name in own
            },
            facts={FORGET_SIZE: sum(results.sizes) / count},
            notes=tuple(found),
            setting_notes=notes,
            reason=_reason(stream) if stream.error else "",
            stream=StreamSteps(steps, retrained, capacity, count),
        )


def _at_end(stream: Stream, count: int) -> dict[str, float]:
    """Return the costs so far, and the scores if all ``count`` requests were served."""
    costs = stream.steps[-1].cost.columns() if stream.steps else {}
    return {**costs, **(stream.steps[-1].scores if len(stream.steps) == count else {})}


def _steps(results: StreamResults, stream: Stream, blank: Trial) -> Iterator[Trial]:
    retrained = results.reference.steps if results.reference else ()
    certificates: list[Certificate | None] = []
    positions: dict[str, int] = {}
    for k, step in enumerate(stream.steps):
        positions[step.request_id] = k
        certificates.append(None)
        if step.certificate is None:  # one of the requests so far has none
            certificates = [None] * (k + 1)
        else:  # it may be that of an earlier request
            at = positions.get(step.certificate.request_id, k)
            certificates[at] = step.certificate
        served = tuple(certificates)
        issued = filter(None, served)
        attempt = CaseAttempt(
            name=stream.name,
            label=stream.label,
            request=step.request_id,
            certificate=max(issued, key=lambda x: x.epsilon or 0.0, default=None),
            served=served,
            standing=step.guarantee,
            retained_epsilon=step.retained_epsilon,
            epsilon_before=results.epsilon_before,
            budget_left=step.budget_left,
            cost=step.cost,
            preparation=step.preparation,
            time_is_lower_bound=step.time_is_lower_bound,
        )
        reference = {}
        if k < len(retrained):
            reference = {**retrained[k].scores, **retrained[k].cost.columns()}
        facts = {"step": k + 1, "round": step.round, "forgotten": step.forgotten}
        yield replace(
            blank,
            method=stream.name,
            attempt=attempt,
            scores={"after": step.scores, "reference": reference},
            facts=facts | {FORGET_SIZE: results.sizes[k]},
        )


def _reason(stream: Stream) -> Note:
    why = missing_reason(stream.error, stream.message, crashed=stream.crashed).advice
    return Note(f"stopped at request {len(stream.steps) + 1}{why}", ENDED)


def _losses(results: StreamResults, stream: Stream) -> Iterator[Note]:
    """Yield where a protocol fell behind retraining, or else any hint of a loss."""
    test, standings = results.loss_test, results.standings(stream)
    count, cause = results.capacity(stream)
    trailing = [k for k, x in enumerate(standings) if test.trails(x.own, x.retrained)]
    if cause == FELL_BEHIND:
        since = max([count, *trailing]) + 2
        yield Note(
            f"{stream.name} lost accuracy at request {count + 1}, which ends its "
            f"capacity: {_beside_retraining(standings[count], results.score)}."
            + f" It has caught up from request {since} on."
            * (since <= len(standings)),
            LOST_ACCURACY,
        )
        return
    if trailing:
        yield Note(
            f"{stream.name} may have lost accuracy at request {trailing[0] + 1}: "
            f"{_beside_retraining(standings[trailing[0]], results.score)}. They vary "
            "too much for that to end its capacity.",
            _UNCLEAR_LOSS,
        )
    outlasts_reference = len(standings) < len(stream.steps) == len(results.sizes)
    metric = test.metric(results.before)
    if outlasts_reference and stream.label != "retrain" and metric in results.before:
        own = stream.steps[-1].scores.get(metric, math.nan)
        before = results.before[metric]
        if test.trails(own, [before]):
            column = Column.of(f"test-{results.score}", "")
            yield Note(
                f"{stream.name} lost accuracy: after request {len(stream.steps)}, "
                f"{_score_in_words(column, metric, own)}, against "
                f"{column.format_value(before)} before the first; the removed data may "
                "explain that.",
                LOST_ACCURACY,
            )


def _beside_retraining(standing: Standing, score: str) -> str:
    metric, own, retrained = standing
    column = Column.of(f"test-{score}", "")
    ends = dict.fromkeys(map(column.format_value, (min(retrained), max(retrained))))
    who = f"{len(retrained)} retrainings give" if retrained[1:] else "retraining gives"
    return f"{_score_in_words(column, metric, own)}, whereas {who} {' to '.join(ends)}"


def _score_in_words(column: Column, metric: str, value: float) -> str:
    title = column.title + " on the retained classes" * (metric == KEPT)
    return f"the peers' mean {title} is {column.format_value(value)}"


def _outside_the_budget(stream: Stream) -> Iterator[Note]:
    """Yield why a group's ε can pass the budget, if there is one."""
    last = stream.steps[-1] if stream.steps else None
    if last and stream.label == "dp-gossip" and math.isfinite(last.budget_left):
        yield Note(
            f"The ε of {stream.name} covers all forgotten samples as one group, and "
            "follows from the noise of training. The budget limits the retained ε, "
            "which covers one sample, so the group's ε can exceed it.",
            "group-epsilon",
        )


def merged_steps(runs: Sequence[Sequence[Trial]]) -> list[Row]:
    """Return a row for each step of one method, over the runs that have reached it."""
    steps = grouped(step for run in runs for step in enumerate(run))
    return [merge_trials(trials)[-1] for trials in steps.values()]


def step_rows(trials: Sequence[Trial]) -> list[Row]:
    """Return a row for each method and step."""
    methods = grouped((t.method, t.stream.steps) for t in trials if t.stream)
    return [row for runs in methods.values() for row in merged_steps(runs)]


def steps_to_frame(rows: Sequence[Row], *, pooled: bool) -> "pd.DataFrame":
    """Return the frame of ``step_rows``; ``pooled`` adds deviations."""
    import pandas as pd

    metrics = dict.fromkeys(x for row in rows for x in row.trials[0].scores["after"])
    frame = rows_to_frame(rows, list(metrics), pooled=pooled)
    references = (reference_row(row.trials, "reference")[0].scores for row in rows)
    frame = frame.join(pd.DataFrame(references).add_prefix("reference-"))
    frame = frame.drop(columns=["world", "reason", "step"], errors="ignore")
    frame.insert(0, "protocol", [row.method for row in rows])
    frame.insert(1, "step", [round(row.facts["step"].mean) for row in rows])
    retained = [row.retained_epsilon for row in rows]
    frame["retained-epsilon"] = [math.nan if x is None else x for x in retained]
    frame["budget-left"] = [row.budget_left for row in rows]
    return frame
