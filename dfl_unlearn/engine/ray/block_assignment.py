"""Assignment of blocks to workers, and the memory that a block needs."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.rounds.local_training import blocks_per_unit
from dfl_unlearn.engine.rounds.shard import slot_names


def assign_blocks_to_workers(
    sizes: NDArray[np.int64], config: SimulationConfig, workers: int
) -> list[NDArray[np.int64]]:
    """Assign each worker consecutive blocks: entire units with about equal work.

    ``sizes`` holds the stored samples per peer, shape ``(N,)``. There are never more
    workers than units, so every worker gets at least one block.
    """
    local = config.local
    batch = sizes if local.batch_size is None else np.minimum(sizes, local.batch_size)
    unit = blocks_per_unit(sizes, config)
    firsts = np.arange(0, len(sizes), unit * config.block_peers)
    work = np.cumsum(np.add.reduceat(local.per_round(sizes) * batch, firsts))
    workers = min(workers, len(firsts))
    # A worker's last unit is the one that ends nearest to its fraction of the work.
    ends = [
        int(np.abs(work - work[-1] * (w + 1) / workers).argmin()) + 1
        for w in range(workers - 1)
    ]
    for w in range(workers - 1):  # every worker gets a unit
        low = ends[w - 1] + 1 if w else 1
        ends[w] = min(max(ends[w], low), len(firsts) - (workers - 1 - w))
    blocks = np.arange(-(-len(sizes) // config.block_peers))
    return np.split(blocks, unit * np.array(ends, dtype=np.int64))


def format_blocks(blocks: Sequence[int]) -> str:
    """Format distinct block indices for a message."""
    return ", ".join(map(str, sorted(set(blocks))))


def block_bytes(setup: EngineSetup) -> int:
    """Return the bytes of one block's state and data, excluding process overhead.

    This counts two copies of the mixed vectors, one of the other slots, and the data.
    """
    config = setup.config
    mixed = set(config.trainer.mixed)
    vectors = 2 * len(mixed) + len(set(slot_names(config)) - mixed)
    rows = min(config.block_peers, setup.data.n)
    state = rows * setup.model.size * config.item_size * vectors
    store = setup.data.store
    blocks = -(-setup.data.n // config.block_peers)
    return state + (store.inputs.nbytes + store.labels.nbytes) // blocks
