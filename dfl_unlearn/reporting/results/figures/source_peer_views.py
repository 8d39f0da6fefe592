"""Views of a run with a user-selected source peer or custom peer positions."""

from dataclasses import dataclass, fields

from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.topology.positions import Positions


@dataclass(frozen=True, kw_only=True, eq=False)
class FocusedView(ResultsView):
    """A view with a different source of influence or different peer positions."""

    chosen: int | None
    network: Topology

    @property
    def topology(self) -> Topology:
        """The communication graph, with the custom positions."""
        return self.network

    @property
    def source_peer(self) -> int:
        """The peer whose influence is shown."""
        return super().source_peer if self.chosen is None else self.chosen


def view_with_source(
    view: ResultsView, peer: int | str | None, positions: Positions | None = None
) -> ResultsView:
    """Return the view with this source and positions; None leaves either as is."""
    if peer is None and positions is None:
        return view
    network = view.topology
    new = FocusedView(
        **{field.name: getattr(view, field.name) for field in fields(ResultsView)},
        chosen=chosen_peer(view) if peer is None else network.member(peer),
        network=network if positions is None else network.with_positions(positions),
    )
    vars(new).update(vars(view) | vars(new))  # cached results are valid for both
    return new


def chosen_peer(view: ResultsView) -> int | None:
    """Return the peer that the user selected, or None."""
    return view.chosen if isinstance(view, FocusedView) else None
