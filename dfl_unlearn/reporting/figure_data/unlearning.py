"""Figure data on a metric at every peer, before a request and after each protocol."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import MAX_ROUNDS
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.errors import InvalidArgumentError, MissingInputError
from dfl_unlearn.evaluation.evaluate_outcome import evaluate_outcomes
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metric_by_round import metric_at_all_peers, metric_by_round
from dfl_unlearn.evaluation.metrics import info_of, metrics
from dfl_unlearn.evaluation.tables.metric_table import ResultsTable, World
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    Floats,
    evenly_spaced_indices,
)
from dfl_unlearn.reporting.results.comparison_rows import Column
from dfl_unlearn.reporting.results.default_attack import (
    CHANCE,
    LOSS_ATTACK,
    REFERENCE_ATTACK,
    attack_for,
)
from dfl_unlearn.reporting.results.measured_trials import figure_rows
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.tracing.influence_trace import hops_from_nearest
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.summary.forgetting_note import CLASS, DRAWN, TRIGGER
from dfl_unlearn.unlearning.summary.forgetting_scores import forgets_poison

_VISIBLE = 0.1  # change of a fraction at some peer by which it shows forgetting


@dataclass(frozen=True, eq=False)
class PeerPanel:
    """The ``values``, shape ``(N,)``, of one set of models; NaN at departed peers.

    ``measured`` are the peers that tables average: not those that have left, by the
    request or by a fault.
    """

    name: str
    outcome: Outcome
    world: World
    values: Floats
    measured: Sequence[int]

    @property
    def topology(self) -> Topology:
        """The network that holds these models."""
        return (self.outcome.run if self.world == "before" else self.outcome).topology

    @property
    def owners(self) -> tuple[int, ...]:
        """The peers to circle: the forget set's owners, unless all peers are."""
        peers = self.outcome.request.peers
        return peers if len(peers) < len(self.outcome.run.topology.members) else ()

    @property
    def mean(self) -> float:
        """The mean over the measured peers."""
        return float(self.values[list(self.measured)].mean())


def unlearning_panels(
    view: ResultsView, metric: str | None = None
) -> tuple[Column, list[PeerPanel]]:
    """Return a metric's column and panels; None selects one that shows forgetting."""
    if not view.outcomes or any(each.request.is_nothing for each in view.outcomes):
        raise MissingInputError(
            "unlearning: needs the outcome of a request for training data, got none; "
            "give the result of unlearn or compare"
        )
    if metric is None:
        metric, panels = _default_panels(view)
    else:
        validate.of_type(str, why="e.g. 'test-accuracy'", metric=metric)
        panels = _panels(view, metric)
        # Precomputed tables may lack it; this also says why a metric does not apply.
        panels = panels or _panels(
            view, metric, evaluate_outcomes(view.outcomes, [metric])
        )
    if not panels:
        raise InvalidArgumentError(
            "metric: must have a value for each peer after unlearning, got "
            f"{metric!r}; choose one such as 'forget-{view.run.score}'"
        )
    for panel in panels:
        if panel.world == "before" and panel.outcome.request.leaves:
            leaving = list(panel.outcome.request.peers)  # tables leave them out
            original = EvaluationView.of(panel.outcome).at("before")
            panel.values[leaving] = metric_at_all_peers(original, metric)[leaving]
    return Column.of(metric, info_of(metrics.get(metric)).unit), panels


def _default_panels(view: ResultsView) -> tuple[str, list[PeerPanel]]:
    """Return the first metric that applies and, if possible, that retraining moves."""
    score = view.run.score
    poisoned = any(forgets_poison(o.run.data, o.request) for o in view.outcomes)
    names = [TRIGGER] if poisoned else []
    names += [CLASS, DRAWN, "contains", f"forget-{score}"]
    attacks = set(map(attack_for, view.outcomes))
    names.append(LOSS_ATTACK if LOSS_ATTACK in attacks else REFERENCE_ATTACK)
    names += ["parameter-distance", f"test-{score}"]  # edges have no forget set
    for name in filter(metrics.is_built_in, names):
        panels = _panels(view, name)
        is_slow = name == "contains"  # it generates answers
        if not panels and view.given is not None and not is_slow:
            tables = evaluate_outcomes(view.outcomes, (), optional=[name])
            panels = _panels(view, name, tables)
        is_share = name in ("contains", "forget-accuracy")
        if panels and not (is_share and _retraining_looks_alike(panels)):
            return name, panels
    raise MissingInputError(
        "unlearning: needs forgotten samples, test samples or a retrained reference, "
        "got none; call unlearn(..., reference=True)"
    )


def chance_of_attack(
    metric: str, panels: Sequence[PeerPanel]
) -> list[tuple[float, float]]:
    """Return retraining's AUC and its margin of chance, for each request with one."""
    if metric not in (LOSS_ATTACK, REFERENCE_ATTACK):
        return []
    margin = metrics.get(metrics.built_in_name(CHANCE))
    ranges = [
        (panel.mean, float(margin(EvaluationView.of(panel.outcome))))
        for panel in _retrained(panels).values()
    ]
    return [pair for pair in ranges if np.isfinite(pair).all()]


def _retraining_looks_alike(panels: Sequence[PeerPanel]) -> bool:
    """Return whether there are retrained models, and they change no peer visibly."""
    before = {p.outcome.request: p.values for p in panels if p.world == "before"}
    changes = [
        np.abs(before[request] - panel.values)[list(panel.measured)].max()
        for request, panel in _retrained(panels).items()
    ]
    return len(changes) == len(before) and all(x < _VISIBLE for x in changes)


def _retrained(panels: Sequence[PeerPanel]) -> dict[ResolvedRequest, PeerPanel]:
    """Return the panel of the retrained models, by request."""
    return {
        panel.outcome.request: panel
        for panel in panels
        if panel.world == "reference"
        or (panel.world == "after" and _equals_reference(panel.outcome))
    }


def _panels(
    view: ResultsView, metric: str, tables: Sequence[ResultsTable] | None = None
) -> list[PeerPanel]:
    """Return the panels, request by request; none if an outcome lacks the metric."""
    requests = [outcome.request for outcome in view.outcomes]
    repeated = {one.request for one in view.outcomes if _equals_reference(one)}
    panels = []
    for row in figure_rows(view, metric, tables):
        outcome = row.trials[0].outcome
        own = row.trials[0].measurements.get((row.world, metric))
        if outcome is None or own is None or not own.positions:
            if row.world == "after":
                return []
        elif row.world != "reference" or outcome.request not in repeated:
            values = np.full(view.topology.n, np.nan)
            values[own.positions] = own.values
            panels.append(
                PeerPanel(row.method, outcome, row.world, values, own.positions)
            )
    return sorted(
        panels,
        key=lambda x: (requests.index(x.outcome.request), x.world == "reference"),
    )


def _equals_reference(outcome: Outcome) -> bool:
    reference, members = outcome.reference, outcome.topology.members.tolist()
    if reference is None:
        return False
    return reference.state.params[members].equal(outcome.state.params[members])


def panels_by_round(
    final: PeerPanel, metric: str, rounds: Sequence[int] | None, most: int
) -> list[PeerPanel]:
    """Return panels of a protocol's ``rounds``, or up to ``most``, and its result."""
    # The number of rounds is not known yet, so measure more than will be shown.
    spaced = np.geomspace(1, MAX_ROUNDS, 4 * most).astype(int).tolist()
    wanted = {*range(most), *spaced} if rounds is None else {*rounds}
    values, last = metric_by_round(final.outcome, metric, wanted)
    if rounds is None:
        prior = [t for t in values if t < last]
        rounds = [prior[k] for k in evenly_spaced_indices(len(prior), most)]
    elif missing := wanted - values.keys():
        raise InvalidArgumentError(
            f"rounds: must be among the {last} rounds of {final.name}, got "
            f"{min(missing)}; leave it out"
        )
    panels = []
    for t in rounds:
        values[t][list(final.topology.left)] = np.nan
        panels.append(replace(final, name=f"round {t} of {last}", values=values[t]))
    return [*panels, replace(final, name="after")]


def panel_rows(
    column: Column, panels: Sequence[PeerPanel], places: Floats
) -> Iterator[dict[str, Any]]:
    """Yield one row per panel and peer; ``hops`` count from the nearest owner."""
    for panel in panels:
        request, network = panel.outcome.request, panel.outcome.run.topology
        hops = hops_from_nearest(network, request.peers)
        for peer, name in enumerate(network.labels):
            yield {
                "panel": panel.name,
                "peer": peer,
                "name": name,
                "hops": hops[peer],
                "owner": peer in request.peers,
                "metric": column.metric,
                "value": panel.values[peer],
                "x": places[peer, 0],
                "y": places[peer, 1],
            }
