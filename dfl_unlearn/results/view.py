"""The read-only face of finished work: one run and what was tried on it."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any

from dfl_unlearn._base import validate
from dfl_unlearn._base.fields import to_tables
from dfl_unlearn._base.naming import called
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.requests.text import request_words
from dfl_unlearn.engine.config import trainers
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.tracing.influence import best_influence
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.view import evaluate_each
from dfl_unlearn.record.influence import InfluenceTrace
from dfl_unlearn.results.settings import differing, flat, shown_settings
from dfl_unlearn.store.table import ResultsTable
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.contracts import Outcome

MOST_SETTINGS = 2
MOST_LETTERS = 30
"""Most settings that a name shows, and their length: it stands beside an axis."""


@dataclass(frozen=True, kw_only=True, eq=False)
class ResultsView:
    """A trained run and the outcomes of protocols that were tried on it.

    Plots and reports read it and change nothing. What takes time (metrics, influence)
    is computed on first use and kept.

    Attributes:
        run: The trained run.
        outcomes: What the protocols gave back, in the order to be shown; may be empty.
        given: Metric rows of each outcome where they exist already; None computes
            them when asked for.
        shown_metrics: Metrics that a comparison shows beside the usual scores.
        remarks: Sentences that stand below it.

    Example:
        >>> view = ResultsView.of(outcome)  # doctest: +SKIP
        >>> view.influence().shares().shape  # doctest: +SKIP
        (200, 8)
    """

    run: TrainedRun
    outcomes: tuple[Outcome, ...] = ()
    given: tuple[ResultsTable, ...] | None = None
    shown_metrics: tuple[str, ...] = ()
    remarks: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        """Check that all outcomes belong to the run."""
        validate.of_type(TrainedRun, run=self.run)
        for outcome in self.outcomes:
            validate.of_type(Outcome, why="e.g. unlearn(...)", outcomes=outcome)
            if outcome.run.digest != self.run.digest:
                raise InvalidArgumentError(
                    "outcomes: must come from one run, got runs with the digests "
                    f"{self.run.digest[:12]} and {outcome.run.digest[:12]}; write one "
                    "report per run"
                )
        if self.given is not None and len(self.given) != len(self.outcomes):
            raise InvalidArgumentError(
                f"tables: must be one per outcome, got {len(self.given)} for "
                f"{len(self.outcomes)} outcomes; give evaluate(outcome) of each"
            )

    @classmethod
    def of(
        cls,
        source: "Outcome | Sequence[Outcome] | TrainedRun | ResultsView",
        tables: Sequence[ResultsTable] | None = None,
    ) -> "ResultsView":
        """Return the view of an outcome, several outcomes of one run, or a run.

        Args:
            source: What to look at; a view is returned as it is.
            tables: Metric rows of each outcome; None computes them when asked for.

        Returns:
            The view.

        Raises:
            InvalidArgumentError: If a sequence is empty or mixes runs.
        """
        if isinstance(source, ResultsView):
            return source
        if isinstance(source, TrainedRun):
            return cls(run=source)
        validate.of_type(
            (Outcome, Iterable),
            why="e.g. what simulate, unlearn or compare returns",
            source=source,
        )
        outcomes = (source,) if isinstance(source, Outcome) else tuple(source)
        if not outcomes:
            raise InvalidArgumentError(
                "source: must hold at least one outcome, got none; call unlearn first "
                "or give the run itself"
            )
        validate.of_type(Outcome, why="e.g. unlearn(...)", source=outcomes[0])
        given = None if tables is None else tuple(tables)
        return cls(run=outcomes[0].run, outcomes=outcomes, given=given)

    @property
    def topology(self) -> Topology:
        """Who talks to whom."""
        return self.run.topology

    @property
    def request(self) -> ForgetRequest | None:
        """The first outcome's request; None for a run alone."""
        return self.outcomes[0].request if self.outcomes else None

    @property
    def source_peer(self) -> int:
        """Whose influence is shown: the requester, or the first peer of a run alone."""
        if self.request is None or self.request.is_nothing:
            return int(self.topology.members[0])
        return self.request.requester

    def called(self, peer: int) -> str:
        """Return what texts call a peer: its number, and its name where it has one."""
        return called(self.topology.labels, peer)

    @property
    def certificates(self) -> tuple[Certificate | None, ...]:
        """One per outcome; None where the protocol makes no claim."""
        return tuple(outcome.certificate for outcome in self.outcomes)

    @cached_property
    def asked(self) -> tuple[str, ...]:
        """What each outcome's request is called: "" where there is one for all.

        It is its id, or what goes in words where different requests have the same.
        """
        requests = [outcome.request for outcome in self.outcomes]
        if len(set(requests)) < 2:
            return ("",) * len(requests)
        if len({each.request_id for each in requests}) == len(set(requests)):
            return tuple(each.request_id for each in requests)
        labels = self.topology.labels
        return tuple(f"({request_words(each, labels)})" for each in requests)

    @cached_property
    def labels(self) -> tuple[str, ...]:
        """One readable name per outcome, different from each other.

        It is the outcome's label, with the request's name where there are several.
        Where that repeats, one or two short settings that differ are added, else a
        number.
        """
        names = [
            f"{outcome.label} {asked}".rstrip()
            for outcome, asked in zip(self.outcomes, self.asked, strict=True)
        ]
        settings = [flat(plain(outcome.protocol)) for outcome in self.outcomes]
        labels = list(names)
        for name in set(names):
            alike = [k for k, other in enumerate(names) if other == name]
            keys = differing([settings[k] for k in alike])
            if not 0 < len(keys) <= MOST_SETTINGS:
                continue
            shown = {k: shown_settings(settings[k], keys) for k in alike}
            if max(map(len, shown.values())) <= MOST_LETTERS:
                for k in alike:
                    labels[k] = f"{name} {shown[k]}"
        return tuple(
            f"{label} ({labels[: k + 1].count(label)})"
            if labels.count(label) > 1
            else label
            for k, label in enumerate(labels)
        )

    @cached_property
    def tables(self) -> tuple[ResultsTable, ...]:
        """The metric rows of each outcome."""
        if self.given is not None:
            return self.given
        return tuple(evaluate_each(self.outcomes))

    def measured(self, metrics: tuple[str, ...]) -> tuple[ResultsTable, ...]:
        """Return each outcome's rows of a few metrics, without measuring all others.

        Args:
            metrics: Registered names; those that the data do not allow are left out.

        Returns:
            Tables with these; the given ones where there are any.
        """
        if self.given is not None:
            return self.given
        if metrics not in self._measured:
            self._measured[metrics] = tuple(
                evaluate_each(self.outcomes, (), optional=metrics)
            )
        return self._measured[metrics]

    @cached_property
    def _measured(self) -> dict[tuple[str, ...], tuple[ResultsTable, ...]]:
        return {}

    @cached_property
    def table(self) -> ResultsTable:
        """The metric rows of all outcomes."""
        return ResultsTable.concat(self.tables)

    def influence(self, request: ForgetRequest | None = None) -> InfluenceTrace:
        """Return how far the requester's data had travelled when training ended.

        Args:
            request: Whose requester; None is the first outcome's.

        Returns:
            The exact derivative where it costs little, else the norm bound where
            training recorded it and it says something, else the mixing power.
        """
        source = self.source_peer if request is None else request.requester
        return self._traces(source)

    def _traces(self, source: int) -> InfluenceTrace:
        kept = self._kept
        if source not in kept:
            kept[source] = best_influence(self.run, source)
        return kept[source]

    @cached_property
    def _kept(self) -> dict[int, InfluenceTrace]:
        return {}

    @cached_property
    def config(self) -> Mapping[str, Any]:
        """What was run, as plain values, one part of the program per key."""
        graph, data = self.topology.graph, self.run.data
        return {
            "topology": {
                "name": self.topology.name,
                "peers": self.topology.n,
                "edges": graph.number_of_edges(),
                "spectral_gap": self.topology.spectral_gap,
            },
            "data": {
                **plain(data.recipe or {}),
                "name": data.name,
                "rows": len(data.store),
                "test_rows": len(data.test),
                "smallest_peer": int(data.sizes.min()),
                "largest_peer": int(data.sizes.max()),
            },
            "model": {
                **plain(self.run.model.recipe or {}),
                "parameters": self.run.model.size,
                "loss": self.run.model.loss_name,
                "l2": self.run.model.l2,
            },
            "training": plain(self.run.config),
            "unlearning": {
                label: plain(outcome.protocol)
                for label, outcome in zip(self.labels, self.outcomes, strict=True)
            },
        }


def plain(value: object) -> Any:
    """Return a setting as JSON values: dataclasses as dictionaries, sets as lists.

    Args:
        value: A dataclass or one of its values.

    Returns:
        Dictionaries, lists, strings, numbers, booleans and None; a registered trainer
        also names itself under ``use``, anything unknown is its class's name.
    """
    return to_tables(value, (trainers,), entries=_all_fields, scalar=_named)


def _all_fields(value: Any) -> dict[str, Any]:
    return {f.name: getattr(value, f.name) for f in fields(value)}


def _named(value: object) -> object:
    known = value is None or isinstance(value, bool | int | float | str)
    return value if known else type(value).__name__
