"""The peers' models in a Flower run, and gossip averaging between neighbours."""

import copy
import logging
import os
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn.engine.rounds.gossip_averaging import Mixer
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.flower.array_layout import (
    ArrayLayout,
    Arrays,
    select_arrays,
    shared_names,
)
from dfl_unlearn.flower.client_calls import Figures
from dfl_unlearn.simulation.training.memory_estimate import (
    MemoryComponent,
    MemoryEstimate,
)
from dfl_unlearn.topology.graph import TopologySchedule
from dfl_unlearn.topology.input_conversion import as_topology
from dfl_unlearn.topology.load_and_save import load_topology
from dfl_unlearn.topology.time_varying.base import ChangingNetwork

_LOG = logging.getLogger(__name__)

Rows = NDArray[np.floating[Any]]
DEFAULT_PEERS = 8
_COPIES = 4  # copies of all models: sent, trained, replied and mixed


def resolve_schedule(
    given: Any,
    peers: int | None,
    *,
    seed: int = 0,
    parameters: Mapping[str, Any] | None = None,
) -> TopologySchedule:
    """Return the topology schedule; ``parameters`` apply to a name or a file."""
    if peers is not None:
        validate.integer(peers=peers, at_least=1)
    found: TopologySchedule
    if parameters and isinstance(given, str | os.PathLike):
        found = load_topology(given, **{"n": peers, **parameters})
    elif isinstance(given, ChangingNetwork):  # size, edges and seed may be unset
        anybody = load_topology("complete", n=given.n or peers or DEFAULT_PEERS)
        found = given.fitted(anybody, seed)
    elif hasattr(given, "stochastic"):
        found = given
    else:
        try:
            found = as_topology(given, n=peers)
        except InvalidArgumentError as error:
            if not str(error).startswith("n: "):  # ``n`` is called ``peers`` here
                raise
            raise type(error)(f"peers of {given!r}{str(error)[1:]}") from None
    if peers not in (None, found.n):
        raise InvalidArgumentError(
            f"topology: must have {peers} peers, got {found.n}; give a name such as "
            "'ring', which fits any number"
        )
    if found.stochastic == "column":
        raise UnsupportedRequestError(
            "topology: must have weights that sum to one at each receiver, got column "
            "stochastic ones; use the mixing rule 'metropolis-hastings'"
        )
    return found


class PeerModels:
    """All peers' models as rows, plus local updates that are not yet mixed.

    If the first reply has only some arrays of the initial model, the models consist of
    those from then on. The clients keep the others to themselves.

    Attributes:
        start: The initial model, with all its arrays.
        shared: The name in ``start`` of each array, if clients share only some.
        layout: Position of each array in a row.
        rows: Shape ``(N, P)``; replaced by a new array whenever a model changes.
        counters: Each peer's integer arrays.
        rounds: Number of completed gossip rounds.
    """

    def __init__(
        self,
        start: ArrayRecord,
        schedule: TopologySchedule,
        shared: Mapping[str, str] | None = None,
    ) -> None:
        """Give every peer the same model."""
        self.start = ArrayRecord({k: copy.copy(one) for k, one in start.items()})
        self._schedule, self.rounds, self._replied = schedule, 0, shared is not None
        self._allocate(shared)

    def _allocate(self, shared: Mapping[str, str] | None) -> None:
        self.shared, schedule = shared, self._schedule
        start = self.start if shared is None else select_arrays(self.start, shared)
        self.layout = ArrayLayout.of(start)
        row, counters = self.layout.read(start, "the server")
        need = MemoryComponent(
            name="models",
            nbytes=_COPIES * schedule.n * row.nbytes,
            remedy="fewer peers",
        )
        what = f"{schedule.n} peers x {row.size} parameters"
        MemoryEstimate(what=what, held=0, parts=(need,)).check()
        self.rows: Rows = np.tile(row, (schedule.n, 1))
        self.counters = [counters] * schedule.n
        self._local = np.empty_like(self.rows)
        self._trained: dict[int, Arrays] = {}  # counters of the peers that trained

    def arrays(self, peer: int) -> ArrayRecord:
        """Return one peer's model."""
        return self.layout.record(self.rows[peer], self.counters[peer])

    def completed(self, arrays: ArrayRecord) -> ArrayRecord:
        """Return a model with the initial values of the arrays that are not shared."""
        if self.shared is None:
            return arrays
        own = {other: arrays[name] for name, other in self.shared.items()}
        return ArrayRecord(
            {k: own.get(k) or copy.copy(one) for k, one in self.start.items()}
        )

    def mean(self) -> ArrayRecord:
        """Return the mean of all models, with the counters of the first."""
        return self.layout.record(self.rows.mean(axis=0), self.counters[0])

    def receive(self, peer: int, arrays: ArrayRecord) -> Rows:
        """Store a peer's trained model; the row is valid until the next round."""
        if not self._replied and (shared := shared_names(self.start, arrays)):
            _LOG.info("app: peers share %d of %d arrays", len(shared), len(self.start))
            self._allocate(shared)
        self._replied = True
        sender = f"peer {peer} in round {self.rounds + 1}"
        row, counters = self.layout.read(arrays, sender, out=self._local[peer])
        self._trained[peer] = counters
        return row

    def gossip(self, *, weights: Mapping[int, float] | None = None) -> None:
        """End a round. A peer that did not train relays its current model.

        Args:
            weights: n_i of the peers that trained. An update is then scaled by N n_i /
                sum(n), so that the mean model moves as FedAvg's model does. Arrays
                named as torch's running statistics are scaled only for an exact mean.
        """
        network = self._schedule.at(self.rounds)
        before, n = self.rows, len(self.rows)
        local = self._trained_or_current_rows()
        if weights and (total := sum(weights.values())) > 0:
            unscaled, local = local, local.copy()
            for peer, weight in weights.items():
                local[peer] += (n * weight / total - 1) * (local[peer] - before[peer])
            is_complete = np.isclose(network.weights.data, 1 / n).sum() == n**2
            if not is_complete:  # a variance could become negative
                for name, place in self.layout.places.items():
                    if place.span and name.endswith(("running_mean", "running_var")):
                        local[:, place.span] = unscaled[:, place.span]
        sent = torch.from_numpy(local)
        mixer = Mixer.of(network.weights, sent.dtype)
        mixed = torch.from_numpy(np.empty_like(before))
        self.rows = mixer(sent, out=mixed).numpy()
        self.rounds += 1

    def _trained_or_current_rows(self) -> Rows:
        """Return the trained rows, and the current rows of peers that did not train."""
        for peer, row in enumerate(self.rows):
            if peer in self._trained:
                self.counters[peer] = self._trained.pop(peer)
            else:
                self._local[peer] = row
        return self._local


def read_update_weights(told: Mapping[int, Figures], key: str) -> dict[int, float]:
    """Return each peer's update weight, read from its metric ``key``."""
    for peer, figures in told.items():
        if not 0 <= figures.get(key, -1) < np.inf:
            raise InvalidArgumentError(
                f"app: must report {key!r} >= 0 as its weight, got "
                f"{figures.get(key, 'none')} from peer {peer}; add it to the metrics"
            )
    return {peer: told[peer][key] for peer in sorted(told)}
