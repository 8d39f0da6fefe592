"""Figure data on how gossip dilutes one peer's local correction and its unlearning."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np

from dfl_unlearn.data.preprocessing_assumptions import scaled_like
from dfl_unlearn.engine.trainers.dsgd_assumptions import deviations_from_dsgd
from dfl_unlearn.reporting.figure_data.curve_helpers import (
    Series,
    means_by_hop_distance,
)
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.reporting.results.user_selection import chosen_peer
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.requests.correction_dilution import (
    dilution_weights,
    forgotten_rows,
    mean_losses,
)
from dfl_unlearn.unlearning.support import support_of

_ROUNDS = 30
_MOST_CURVES = 7
_LOWEST = 1e-4


@dataclass(frozen=True, kw_only=True)
class ChangeShares:
    """Remaining fraction of the correction at ``source``, one curve per hop.

    ``predicted`` comes from powers of the mixing matrix; ``measured`` may be empty.
    ``caveat`` is appended to the title if training does not mix with that matrix.
    """

    source: int
    predicted: tuple[Series, ...]
    measured: tuple[Series, ...]
    log_range: tuple[float, float]
    caveat: str = ""


@dataclass(frozen=True, kw_only=True)
class ForgetLosses:
    """Loss on the forget set, one curve per hop distance from ``source``.

    ``levels`` are the losses at the source ``before`` and, if known, ``retrained``.
    """

    name: str
    source: int
    curves: tuple[Series, ...]
    levels: Mapping[str, float]


def remaining_correction_fractions(view: ResultsView) -> ChangeShares:
    """Return the remaining fraction of one peer's correction by mixing round."""
    source, measured = view.source_peer, None
    if outcome := outcome_with_gossip(view):
        source = outcome.request.requester
        change = outcome.trace.get("peers_change")
        # If several peers changed, no single power of W describes the result.
        if change is not None and np.count_nonzero(change[0]) == 1:
            source = int(change[0].argmax())
            measured = change / change[0].max()
    if chosen_peer(view) not in (None, source):
        source, measured = view.source_peer, None
    rounds = np.arange(_ROUNDS + 1 if measured is None else len(measured))
    weights = dilution_weights(view.topology, source, len(rounds) - 1)
    hops = view.topology.hops(source)
    low = max(_LOWEST, float(weights[weights > 0].min()) / 2)
    dots = (
        ()
        if measured is None
        else means_by_hop_distance(rounds, measured, hops, _MOST_CURVES, 0)
    )
    config = view.run.config
    other = config.schedule is not None or "trainer" in deviations_from_dsgd(config)
    return ChangeShares(
        caveat=", under fixed weights" if other else "",
        source=source,
        predicted=means_by_hop_distance(rounds, weights, hops, _MOST_CURVES, 0),
        measured=dots,
        log_range=(min(low, 0.5 / len(hops)), 1.4),
    )


def forget_losses_during_gossip(view: ResultsView) -> ForgetLosses | None:
    """Return the forget loss during gossip after a local correction, or None."""
    outcome = outcome_with_gossip(view)
    if outcome is None:
        return None
    losses, source = outcome.trace["peers_forget_loss"], outcome.request.requester
    hops = view.topology.hops(source)
    levels = {}
    for name, run in (("before", view.run), ("retrained", outcome.reference)):
        if run is not None:
            scaled = replace(view.run, data=scaled_like(view.run.data, run.data))
            rows = forgotten_rows(scaled, outcome.request)
            params = run.state.params[[source]]
            levels[name] = float(mean_losses(view.run.model, params, rows)[0])
    after = support_of(outcome.protocol).gossip_after
    return ForgetLosses(
        name=f"{outcome.label}, then {after}",
        source=source,
        curves=means_by_hop_distance(
            np.arange(len(losses)), losses, hops, _MOST_CURVES
        ),
        levels=levels,
    )


def outcome_with_gossip(view: ResultsView) -> Outcome | None:
    """Return the last outcome in which gossip followed a local correction."""
    followed = [o for o in view.outcomes if "peers_forget_loss" in o.trace]
    if (peer := chosen_peer(view)) is not None:
        followed = [o for o in followed if o.request.requester == peer]
    return followed[-1] if followed else None
