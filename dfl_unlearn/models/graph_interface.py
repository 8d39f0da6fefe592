"""What runs and their folders need from a model that holds a graph."""

from abc import abstractmethod
from collections.abc import Sequence

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.models.held_data import ModelWithData


class ModelOnGraph(ModelWithData):
    """A model whose inputs are nodes of its graph; see ``graph.networks.models``.

    ``cut_ratio`` is the share of the given edges that ran between peers, if known.
    """

    cut_ratio: float | None = None

    @property
    @abstractmethod
    def graph_conditions(self) -> tuple[Assumption, ...]:
        """What a guarantee for a graph request assumes, instead of ``condition``."""

    def warn_of_small_features(self) -> None:
        """Warn if the default learning rate is too low for the nodes' features."""

    @abstractmethod
    def graph_fingerprint(self) -> str:
        """Return the SHA-256 of the graph."""

    @abstractmethod
    def without(self, request: ForgetRequest) -> "ModelOnGraph":
        """Return the model on the graph after a request."""

    @abstractmethod
    def with_removed(self, requests: Sequence[ForgetRequest]) -> "ModelOnGraph":
        """Return the model without what requests name, which may be gone already."""
