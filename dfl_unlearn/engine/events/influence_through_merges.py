"""Propagation of a peer's influence through the realized model merges."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.events.round_operations import Row
from dfl_unlearn.engine.events.scheduler import EventPlanner

_TRACE = 1e-100  # lower bound on the influence at any peer that is reached


def mixing_weights_of_sources(
    setup: EngineSetup, sources: Sequence[int], rounds: int
) -> NDArray[np.float64]:
    """Return the weight of each source's turns by round and model, ``(T, N, S)``.

    Every turn of the source adds 1 to the model it trains; model parts count equally.
    An entry is 0 if and only if no chain of events leads to it from those turns. Chains
    also run through other peers' steps, which couple all parts, and through their
    optimizer state.
    """
    planner, n = EventPlanner(setup), setup.data.n
    parts, remembers = len(planner.models[0].ages), not setup.config.local.plain
    # Weights per part, then reached flags; both are in that part's column slice.
    is_source, half = np.arange(n)[:, None] == np.array(sources), len(sources) * parts
    own, marked = np.zeros((n, 2 * half)), np.zeros_like(is_source)
    carried: list[Row] = []
    found = np.zeros((rounds, n, len(sources)))
    for t in range(rounds):
        program = planner.plan().program
        rows = program.rows(own, carried)
        marked[program.crashed] = False
        for stage in program.stages:
            for blend in stage.blends:
                mine, theirs = (rows[row][half:][blend.columns] for row in blend[:2])
                reached = (mine * blend.keep != 0) | (theirs * blend.take != 0)
                blend.apply_(rows)
                mine[:] = reached
            for row, peer, _, _ in stage.works:
                held, touched = rows[row].reshape(2, -1, parts)
                held += is_source[peer, :, None]
                reached = is_source[peer] | marked[peer] | touched.any(axis=1)
                touched[reached], marked[peer] = 1, reached & remembers
        carried = [rows[row] for row in program.carried]
        shares, marks = own.reshape(n, 2, -1, parts).swapaxes(0, 1)
        found[t] = np.maximum(shares.mean(axis=2), _TRACE) * marks.any(axis=2)
    return found
