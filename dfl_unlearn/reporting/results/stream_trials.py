"""The trials of a stream of requests, and the rows of their steps.

A protocol's trial describes the end of the stream, and holds a trial for each step.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

import numpy as np

from dfl_unlearn._core.grouping import grouped
from dfl_unlearn._core.notes import Note
from dfl_unlearn.evaluation.stream_results import (
    CAPACITY,
    SERVED,
    Stream,
    StreamResults,
)
from dfl_unlearn.reporting.results.attempts import Attempt
from dfl_unlearn.reporting.results.comparison_rows import Row
from dfl_unlearn.reporting.results.merged_trials import merge_trials, reference_row
from dfl_unlearn.reporting.results.missing_results import ENDED
from dfl_unlearn.reporting.results.row_frames import rows_to_frame
from dfl_unlearn.reporting.results.table_notes import with_judged_forgetting
from dfl_unlearn.reporting.results.trial import Measurement, StreamSteps, Trial
from dfl_unlearn.unlearning.summary.outcome_frame import FORGET_SIZE

if TYPE_CHECKING:
    import pandas as pd

T = TypeVar("T", bound=Trial)


def stream_trials(results: StreamResults, blank: T) -> Iterator[T]:
    """Yield each protocol's trial, with the other fields of ``blank``."""
    count, notes = len(results.sizes), results.notes
    blank = replace(blank, request_id="stream", named=results.named)
    retrained: tuple[Trial, ...] = ()
    if results.reference is not None:
        retrained = tuple(_steps(results, results.reference, blank))
        if results.reference.error:
            text = f"The reference {_reason(results.reference)}"
            notes = (*notes, Note(text, "reference-ended"))
    for stream in results.protocols:
        steps = tuple(_steps(results, stream, blank))
        capacity, is_lower_bound = results.capacity(stream)
        after = {CAPACITY: float(capacity)} if results.reference else {}
        after[SERVED] = float(len(steps))
        attempt = steps[-1].attempt if steps else None
        if len(steps) == count:
            after |= steps[-1].scores["after"]
        elif attempt is not None:  # the costs of fewer requests would look better
            attempt = replace(attempt, cost=None, preparation=None)
        scores = {"before": results.before, "after": after}
        if len(retrained) == count:
            scores["reference"] = retrained[-1].scores["after"]
        claim = attempt.claim if attempt else ""
        yield replace(
            blank,
            method=stream.name,
            attempt=attempt,
            scores=scores,
            measurements={
                (world, name): Measurement(
                    "", results.units.get(name, ""), "", (), (), np.empty(0)
                )
                for world, own in scores.items()
                for name in own
            },
            facts={FORGET_SIZE: sum(results.sizes) / count},
            notes=tuple(with_judged_forgetting((), stream.name, claim, scores)),
            setting_notes=notes,
            reason=_reason(stream) if stream.error else "",
            stream=StreamSteps(steps, retrained, is_lower_bound and bool(retrained)),
        )


def _steps(results: StreamResults, stream: Stream, blank: Trial) -> Iterator[Trial]:
    retrained = results.reference.steps if results.reference else ()
    for k, step in enumerate(stream.steps):
        attempt = Attempt(
            name=stream.name,
            label=stream.label,
            request=step.request_id,
            certificate=step.certificate,
            standing=step.guarantee,
            retained_epsilon=step.retained_epsilon,
            epsilon_before=results.epsilon_before,
            budget_left=step.budget_left,
            cost=step.cost,
            preparation=step.preparation,
            time_is_lower_bound=step.time_is_lower_bound,
        )
        reference = retrained[k].scores if k < len(retrained) else {}
        facts = {"step": k + 1, "round": step.round, "forgotten": step.forgotten}
        yield replace(
            blank,
            method=stream.name,
            attempt=attempt,
            scores={"after": step.scores, "reference": reference},
            facts=facts | {FORGET_SIZE: results.sizes[k]},
        )


def _reason(stream: Stream) -> Note:
    number = len(stream.steps) + 1
    text = f"stopped at request {number}: {stream.error}: {stream.message}"
    return Note(text, ENDED)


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
