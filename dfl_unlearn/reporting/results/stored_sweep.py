"""What the folder of a sweep holds: its plan, cases, attempts and metric rows."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dfl_unlearn.reporting.results.attempts import (
    CaseAttempt,
    read_attempts,
    with_algorithms_apart,
)
from dfl_unlearn.reporting.results.sweep_cases import Case
from dfl_unlearn.reporting.results.sweep_metrics_reader import read_rows

if TYPE_CHECKING:
    import pandas as pd


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class StoredSweep:
    """The contents of a sweep's folder; ``SweepView`` describes the attributes."""

    root: Path
    name: str
    axes: tuple[str, ...]
    seeds: tuple[int, ...]
    cases: tuple[Case, ...]
    plan: Mapping[str, Any]

    @cached_property
    def attempts(self) -> Mapping[str, tuple[CaseAttempt, ...]]:
        """The executed requests and their certificates, for each complete case."""
        done = [case for case in self.cases if case.status == "done"]
        return with_algorithms_apart({case.name: read_attempts(case) for case in done})

    @cached_property
    def metric_rows(self) -> "pd.DataFrame":
        """All metric rows, with categorical string columns."""
        done = [case for case in self.cases if case.status == "done"]
        return read_rows((case, self.attempts[case.name]) for case in done)
