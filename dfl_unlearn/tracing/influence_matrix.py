"""Influence of every peer's data on every peer's model."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.progress import counted, phase
from dfl_unlearn._core.roster import Position
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.after_requests import inexactly_unlearned_peers, untraceable
from dfl_unlearn.tracing.asked_influence import (
    REPLAY_FAILURES,
    is_measurable,
    measuring_modes,
)
from dfl_unlearn.tracing.exact_influence import (
    mixing_power_traces,
    replayed_traces,
    track_influence,
)
from dfl_unlearn.tracing.influence_trace import (
    InfluenceMode,
    InfluenceTrace,
    groups_of,
    with_network,
)
from dfl_unlearn.tracing.state_reconstruction import SeparatePeers

if TYPE_CHECKING:
    import pandas as pd

# The most numbers in the tangents that share a replay: at one peer, and at all.
_AT_PEER, _IN_NETWORK = 2**16, 2**24


@dataclass(frozen=True, eq=False, repr=False)
class InfluenceMatrix:
    """The influence of each peer's data on each peer's model, after one round.

    Attributes:
        traces: For each peer, the row of its trace in that round.
        group: The node attribute that groups the peers, or None.

    Example:
        >>> from dfl_unlearn import PeerData, influence, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> matrix = influence(simulate("path", data, "logistic", rounds=2))
        >>> (matrix.norms[0] > 0).tolist()  # peer 3 is three hops from peer 0
        [True, True, True, False]
    """

    traces: tuple[InfluenceTrace, ...]
    group: str | None = None

    def __repr__(self) -> str:
        """Return the mode, the round and the size."""
        first = self.traces[0]
        size = f"{len(self.traces)} peers"
        return f"InfluenceMatrix({first.mode}, round {first.rounds[0]}, {size})"

    @property
    def norms(self) -> NDArray[np.float64]:
        """The influence of peer i's data on peer j's model at ``[i, j]``."""
        return np.concatenate([trace.norms for trace in self.traces])

    def to_frame(self) -> "pd.DataFrame":
        """Return one row per owner and peer.

        Returns:
            The name of the ``owner``, and the columns of its trace. With a ``group``
            such as ``department``, the peer's is under that name, and the owner's under
            ``owner-department``.
        """
        import pandas as pd

        topology = self.traces[0].topology
        assert topology is not None
        frames = [self.traces[peer].to_frame() for peer in topology.members]
        frame = pd.concat(frames, ignore_index=True)
        present = self.traces[0].present()[0] & self.traces[0].members
        owners = np.repeat(topology.members, present.sum())
        frame.insert(1, "owner", list(map(topology.roster.key, owners.tolist())))
        if self.group is not None:
            groups = groups_of(topology, self.group)
            frame[f"owner-{self.group}"] = groups[owners]
            frame[self.group] = np.tile(groups[present], len(frames))
        return frame


@phase("tracing influence")
def influence_matrix(
    run: TrainedRun, mode: InfluenceMode | None, rounds: int | None
) -> InfluenceMatrix:
    """Return the matrix after a round; the arguments are those of ``influence``."""
    if unlearned := inexactly_unlearned_peers(run):
        raise untraceable(run, min(unlearned))
    last, n = min(rounds or run.config.rounds, run.config.rounds), run.topology.n
    if mode is not None:
        return _of_last_round(run, traces_of_all_peers(run, mode, last))
    modes, reason = measuring_modes(run, last, n)
    if not all(is_measurable(run, peer) for peer in range(n)):
        modes, reason = [], "this training cannot be replayed"
    for mode in dict.fromkeys(modes):
        try:
            return _of_last_round(run, traces_of_all_peers(run, mode, last))
        except REPLAY_FAILURES as error:
            reason = f"mode={mode!r} failed: {error}"
    raise MissingInputError(
        f"mode: must be given for this influence-matrix, got None, since {reason}; "
        "mode='mixing_power' gives an estimate that ignores the data"
    )


def traces_of_all_peers(
    run: TrainedRun, mode: InfluenceMode, rounds: int, *, allow_float32: bool = True
) -> Iterator[InfluenceTrace]:
    """Yield each peer's trace up to a round; as many as fit share a replay."""
    n = run.topology.n
    if mode == "mixing_power":
        yield from mixing_power_traces(run, range(n), rounds)
    elif mode == "norm_bound":
        for peer in range(n):
            yield track_influence(run, Position(peer), mode, rounds=rounds)
    else:
        together = max(1, min(_AT_PEER, _IN_NETWORK // n) // run.model.size)
        groups = np.array_split(np.arange(n), -(-n // together))
        for peers in counted(groups, "tracing all peers", "replays"):
            chosen = SeparatePeers(run, peers.tolist())
            yield from replayed_traces(
                run, chosen, mode, rounds=rounds, allow_float32=allow_float32
            )


def _of_last_round(
    run: TrainedRun, traces: Iterable[InfluenceTrace]
) -> InfluenceMatrix:
    rows = (replace(x, rounds=x.rounds[-1:], norms=x.norms[-1:].copy()) for x in traces)
    return InfluenceMatrix(tuple(with_network(row, run) for row in rows))
