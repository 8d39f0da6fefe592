"""Summary of when a peer's influence reached all other peers."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn._core.wording import capitalized

MEASURED = {
    "exact": "",
    "norm_bound": " (estimated from an upper bound)",
    "mixing_power": " (estimated from the mixing weights)",
    "leave_out": " (measured by training without it)",
    "twin": "",
}
"""Trace mode -> the qualifier appended to a statement about influence."""
UNRECORDED = "unrecorded"
"""The mode of stored metrics that do not state theirs."""
_MODE_WORDS = {
    "exact": "measured (exact)",
    "leave_out": "measured (leave_out)",
    "norm_bound": "estimated (norm_bound)",
    "mixing_power": "estimated (mixing_power)",
    UNRECORDED: "measured or estimated (mode unrecorded)",
}


def describe_modes(modes: Iterable[str]) -> str:
    """Say how influence was traced, e.g. ``measured (exact)``; "" without a mode."""
    words = [_MODE_WORDS.get(mode, mode) for mode in sorted(set(modes)) if mode]
    if len(words) > 1:
        words = [f"partly {each}" for each in words]
    return " and ".join(words)


def describe_joins(joined: Mapping[int, int], labels: Sequence[str]) -> str:
    """Say in a sentence when peers joined, given their rounds; "" if none did."""
    if not joined:
        return ""
    first, last = min(joined.values()), max(joined.values())
    when = f"after round {first}"
    if first < last:
        when = f"after rounds {first} to {last}"
    if len(joined) > 1:
        return f"{len(joined)} peers joined {when}."
    (peer,) = joined
    who = format_peer(labels, peer) if labels else f"peer {peer}"
    return f"{capitalized(who)} joined {when}."


@dataclass(frozen=True, kw_only=True)
class Reach:
    """The rounds by which a peer's influence had reached every peer.

    A uniform share is 1/N of the total influence on all N peers. A round is None if
    the trace ended first. Each round is that of the slowest peer. ``tenth`` and
    ``half`` depend on the topology and on the learning rate's schedule: every step adds
    influence at the source, so distant peers gain their shares once the rate falls.

    Attributes:
        who: The source, e.g. ``"peer 7"``, or the forget set that was traced.
        everybody: Round by which every peer had had nonzero influence.
        tenth: Round by which every peer had held 10 % of a uniform share.
        half: Round by which every peer had held 50 % of a uniform share.
        reached: Number of peers with nonzero influence in any round.
        peers: N.
        rounds: The last round of the trace.
        mode: How the influence was measured, as in ``InfluenceTrace``.
        partial: Whether training went on after the trace's last round.
        joins: A sentence on the peers that joined later, or "". They are among the N
            peers, and rounds count from the start of training.

    Example:
        >>> from dfl_unlearn import PeerData, influence, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> reach = influence(simulate("ring", data, "logistic", rounds=2), 0).reach()
        >>> reach.reached, reach.everybody
        (4, 2)
    """

    who: str
    everybody: int | None
    tenth: int | None
    half: int | None
    reached: int
    peers: int
    rounds: int
    mode: str
    partial: bool = False
    joins: str = ""

    def __str__(self) -> str:
        """Return the rounds in words, and mark estimates as such."""
        if not self.joins:
            return self._arrival()
        return (
            f"{self._arrival()} {self.joins} Rounds count from the start of training, "
            f"and shares refer to all {self.peers} peers."
        )

    def _arrival(self) -> str:
        start, how = f"The influence of {self.who} reached", MEASURED[self.mode]
        end = f"by the last round ({self.rounds})"
        limit = ""
        if self.partial:
            end = f"by the last traced round ({self.rounds})"
            limit = f" in the first {self.rounds} rounds"
        if self.everybody is None:
            return f"{start} {self.reached} of {self.peers} peers {end}{how}."
        half = f"{50 / self.peers:.3g} %, half of the average share"
        later = (
            f"Some peers' shares stayed below {half}{limit}"
            if self.half is None
            else f"By round {self.half}, every peer's share had reached at least {half}"
        )
        if self.half is not None and self.mode != "mixing_power":
            later += "; this round also depends on the learning rate's schedule"
        return f"{start} all peers by round {self.everybody}{how}. {later}."
