"""The registry of plots, and the signature of a plot function."""

from typing import TYPE_CHECKING, Protocol

from dfl_unlearn.registry import Registry

if TYPE_CHECKING:
    from matplotlib.figure import Figure

    from dfl_unlearn.reporting.results.run_view import ResultsView


class Plot(Protocol):
    """Signature of a registered plot function."""

    def __call__(self, view: "ResultsView", figure: "Figure") -> None:
        """Fill the empty ``figure`` from ``view``."""
        ...


plots: Registry[Plot] = Registry("plots", packages=("dfl_unlearn.reporting.plots",))
