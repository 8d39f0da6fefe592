"""The work and messages of a solver, recorded so that they can be counted again."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from dfl_unlearn.unlearning.context import ProtocolContext
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import FLOAT_BYTES


class SolverCosts:
    """Count a solver's cost for the peers; a solver reports to them in no other way.

    Attributes:
        peers: The peers that solve.
        calls: The name and arguments of every call so far, as JSON values.
    """

    def __init__(self, peers: ProtocolContext) -> None:
        """Start with no calls."""
        self.peers = peers
        self.calls: list[list[Any]] = []

    def all_reduce(
        self,
        kind: str,
        floats: int,
        gradients: float,
        hvps: float = 0,
        number_bytes: int = FLOAT_BYTES,
    ) -> None:
        """Log an all-reduce of ``floats`` numbers, and the work that precedes it."""
        work = float(gradients), float(hvps)
        self.calls.append(["all_reduce", kind, int(floats), *work, number_bytes])
        self.peers.compute(gradients, hvps=hvps)
        root = self.peers.root
        self.peers.transport.all_reduce(kind, number_bytes * floats, root)

    def compute(self, gradients: float) -> None:
        """Count per-sample gradients that all peers share."""
        self.calls.append(["compute", float(gradients)])
        self.peers.compute(gradients)

    def compute_by_peer(self, gradients: ArrayLike) -> None:
        """Count the per-sample gradients of each peer, shape ``(N,)``."""
        work = np.asarray(gradients, dtype=np.float64)
        self.calls.append(["compute_by_peer", work.tolist()])
        self.peers.compute(work)

    def iterations(self, count: int) -> None:
        """Count iterations of a linear solver."""
        self.calls.append(["iterations", int(count)])
        self.peers.count(solver_iterations=count)

    def repeat(self, calls: Iterable[Sequence[Any]]) -> None:
        """Count the ``calls`` of an equal solve."""
        known = (
            self.all_reduce,
            self.compute,
            self.compute_by_peer,
            self.iterations,
        )
        methods: dict[str, Any] = {method.__name__: method for method in known}
        for name, *arguments in calls:
            methods[name](*arguments)
