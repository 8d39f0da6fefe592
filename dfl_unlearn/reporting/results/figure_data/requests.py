"""Figure data on a sequence of requests: test score, cumulative cost and epsilon."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from dfl_unlearn.reporting.results.figure_data.spent_epsilon import SpentEpsilon
from dfl_unlearn.reporting.results.figure_data.training import (
    Moment,
    check_same_score,
    moments_of,
)
from dfl_unlearn.simulation.trained_run import TrainedRun


@dataclass(frozen=True, kw_only=True)
class RequestCurves:
    """One run of the plot ``requests``: its moments, and the epsilon it spent."""

    moments: tuple[Moment, ...]
    spent: SpentEpsilon

    def rows(self) -> Iterator[dict[str, object]]:
        """Yield a row for each moment."""
        spent = list(self.spent.rows())
        place = 0
        for moment in self.moments:
            wanted = moment.round, moment.request
            while (spent[place]["round"], spent[place]["request"]) != wanted:
                place += 1
            sent = moment.bytes if moment.is_complete else math.nan
            front = {"series": self.spent.name, "round": moment.round}
            yield (
                front
                | {"mean": moment.score, "cost-payload-bytes": sent}
                | spent[place]
            )


def request_curves(runs: Mapping[str, TrainedRun]) -> tuple[RequestCurves, ...]:
    """Return the curves of each run."""
    check_same_score(runs)
    curves = []
    for name, run in runs.items():
        moments = moments_of(run, "requests")
        spent = SpentEpsilon.of(name, run, (moment.round for moment in moments))
        curves.append(RequestCurves(moments=moments, spent=spent))
    return tuple(curves)
