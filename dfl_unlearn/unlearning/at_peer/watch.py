"""Per-round trace of the forget loss and of the remaining size of a correction."""

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.folder.personal import Personal, used_params
from dfl_unlearn.engine.rounds.gossip import as_csr, average
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.unlearning.requests.dilution import forgotten_rows, mean_losses


class RoundWatch:
    """Metrics of the rounds after a correction; visible only to the simulator."""

    def __init__(
        self,
        run: TrainedRun,
        request: ForgetRequest,
        params: Tensor,
        personal: Personal,
        *,
        mixes: bool,
    ) -> None:
        """Record the initial metrics; ``mixes`` means that rounds only average."""
        self._model, self._personal, self._mixes = run.model, personal, mixes
        self._changes: list[NDArray[np.float64]] = []
        self._losses: list[NDArray[np.float64]] = []
        self._forgotten = forgotten_rows(run, request)
        self._alone = run.state.params
        self._weights = as_csr(run.topology.weights, self._alone.dtype)
        self._note(params)

    def add(self, state: PeerState) -> None:
        """Record the metrics after a round."""
        if self._mixes:
            self._alone = average(self._model, self._alone, self._weights)
        self._note(state.params)

    def _note(self, params: Tensor) -> None:
        used = used_params(params, self._personal)
        self._losses.append(mean_losses(self._model, used, self._forgotten))
        if self._mixes:
            change = (params - self._alone).double()
            self._changes.append(change.norm(dim=1).numpy())

    def trace(self) -> Mapping[str, NDArray[np.float64]]:
        """Return the metrics, with one row per round and one column per peer."""
        found = {"peers_forget_loss": np.array(self._losses)}
        if self._mixes:
            found["peers_change"] = np.array(self._changes)
        return found
