"""The retained samples that take the places of a forget set in the twin."""

from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.simulation.trained_run import TrainedRun


@dataclass(frozen=True, kw_only=True, eq=False)
class Replacements:
    """Which retained sample stands in for each forgotten one.

    Attributes:
        forgotten: Store indices of the forget set, shape ``(M,)``.
        sources: Store index of the sample that replaces each, shape ``(M,)``.
        keeps_labels: Whether only the inputs are replaced.
    """

    forgotten: NDArray[np.int64]
    sources: NDArray[np.int64]
    keeps_labels: bool

    @classmethod
    def draw(cls, run: TrainedRun, request: ResolvedRequest) -> Replacements:
        """Draw them independently and uniformly from the network's retain set.

        A class keeps its labels, so that the request selects the same positions.
        """
        gone = request.mask(run.data)
        retained = np.flatnonzero(run.data.keep & ~gone)
        draws = run.rng.numpy("forget", who="twin")
        return cls(
            forgotten=np.flatnonzero(gone),
            sources=draws.choice(retained, size=int(gone.sum())),
            keeps_labels=request.kind == "class",
        )

    def applied_to(self, data: PeerData) -> PeerData:
        """Return the twin's data; a table keeps its statistics."""
        rows = np.arange(len(data.store))
        rows[self.forgotten] = self.sources
        taken = data.store.take(rows)
        labels = data.store.labels if self.keeps_labels else taken.labels
        return replace(data, store=TensorBatch(taken.inputs, labels))
