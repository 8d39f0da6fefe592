"""Leave-out influence: the difference between training with and without the data.

This needs no derivative, so it supports robust aggregation, compressed messages and
Byzantine peers. In the second training the peer has no samples and only relays models;
all randomness and the other peers' step sizes are unchanged. The difference is
therefore exactly 0 wherever no message can have carried the data. It is also 0 where
the contribution was below the rounding error of the run's dtype or was discarded; that
holds only for these data and this seed and is no guarantee.
"""

from dataclasses import replace

import numpy as np

from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.tracing.replay import Chosen, Replay
from dfl_unlearn.record.influence import InfluenceTrace


def measured_difference(
    replay: Replay, chosen: Chosen, every: int, vectors: bool
) -> InfluenceTrace:
    """Return each model's distance to a training without the traced samples."""
    other = Replay(_without(replay.run, chosen))
    both = (one.states(replay.initial, replay.rounds) for one in (replay, other))
    changes = (
        (state, state.params.double() - without.params)
        for state, without in zip(*both, strict=True)
    )
    return replay.trace(chosen, "leave_out", changes, every=every, vectors=vectors)


def _without(run: TrainedRun, chosen: Chosen) -> TrainedRun:
    data = run.data
    gone = chosen.rows & data.keep
    vacated = data.counted & ~data.keep
    left = np.bincount(data.owner[data.keep & ~gone], minlength=data.n)
    emptied = (left == 0) & (data.retained > 0)
    vacated |= gone & emptied[data.owner] if chosen.moves_divisor else gone
    idle = tuple(np.flatnonzero(emptied).tolist())
    return replace(
        run, data=replace(data, dropped=gone | ~data.keep, vacated=vacated, idle=idle)
    )
