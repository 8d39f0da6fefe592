"""A run seen from a peer of one's choice, with the peers where one wants them."""

from dataclasses import dataclass, fields

from dfl_unlearn.results.view import ResultsView
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.positions import Positions


@dataclass(frozen=True, kw_only=True, eq=False)
class FocusedView(ResultsView):
    """A view with another source of influence, or other positions of the peers."""

    chosen: int | None
    network: Topology

    @property
    def topology(self) -> Topology:
        """Who talks to whom, and where they stand."""
        return self.network

    @property
    def source_peer(self) -> int:
        """Whose influence is shown."""
        return super().source_peer if self.chosen is None else self.chosen


def focused(
    view: ResultsView, peer: int | str | None, positions: Positions | None = None
) -> ResultsView:
    """Return the view with this source and these positions; None keeps its own."""
    if peer is None and positions is None:
        return view
    network = view.topology
    new = FocusedView(
        **{field.name: getattr(view, field.name) for field in fields(ResultsView)},
        chosen=chosen_peer(view) if peer is None else network.member(peer),
        network=network if positions is None else network.with_positions(positions),
    )
    vars(new).update(vars(view) | vars(new))  # what was computed holds for both
    return new


def chosen_peer(view: ResultsView) -> int | None:
    """Return the peer that was asked for; None if the choice was left to figures."""
    return view.chosen if isinstance(view, FocusedView) else None
