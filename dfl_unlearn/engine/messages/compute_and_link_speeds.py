"""Compute speeds and link speeds of peers, from which simulated time follows."""

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn._core.array_types import Floats, Index
from dfl_unlearn.rng import RngTree


@dataclass(frozen=True, kw_only=True)
class NetworkClock:
    """Compute speed, latency and bandwidth of the peers, for simulated time.

    The defaults describe a home network and are assumed, not measured: 10 Mbit/s
    upload, 30 ms from peer to peer, and 10,000 per-sample gradients per second. The
    last depends on the model, so set it for yours. Each peer's value is the median
    times ``exp(spread * z)``, where z is a standard normal drawn per peer; for a given
    seed it is the same in every round and for every protocol.

    Attributes:
        latency_s: Latency in seconds between two median peers, >= 0; each end
            contributes half.
        bandwidth_bytes_per_s: Upload bandwidth of a median peer, > 0.
        samples_per_s: Per-sample gradients per second of a median peer, > 0.
        speed_spread: Heterogeneity of compute speeds, in [0, 5]; 0 makes them equal.
        link_spread: Heterogeneity of latencies and bandwidths, in [0, 5].

    Example:
        >>> from dfl_unlearn import NetworkClock, PeerData, simulate
        >>> clock = NetworkClock(latency_s=0.1, speed_spread=0.5)
        >>> data = PeerData.load("digits", peers=4)
        >>> run = simulate("ring", data, "logistic", rounds=2, clock=clock)
    """

    latency_s: float = 0.03
    bandwidth_bytes_per_s: float = 1.25e6
    samples_per_s: float = 1e4
    speed_spread: float = 0.0
    link_spread: float = 0.0

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(latency_s=self.latency_s, at_least=0, at_most=1e6)
        for name in ("bandwidth_bytes_per_s", "samples_per_s"):
            validate.number(**{name: getattr(self, name)}, at_least=1e-6, at_most=1e18)
        for name in ("speed_spread", "link_spread"):
            validate.number(**{name: getattr(self, name)}, at_least=0, at_most=5)

    def pace(self, n: int, rng: RngTree) -> PeerSpeeds:
        """Sample the speeds of all peers.

        Args:
            n: Number of peers.
            rng: Random streams of the run; a child is used, so no other stream changes.

        Returns:
            The speeds, which depend only on the seed and the peer.
        """
        drawn = np.zeros((n, 3))
        if self.speed_spread > 0 or self.link_spread > 0:
            tree = rng.child("clock")
            for i in range(n):
                drawn[i] = tree.numpy("delay", who=i).standard_normal(3)
        speed, access, line = np.exp(
            drawn * [self.speed_spread, self.link_spread, self.link_spread]
        ).T
        return PeerSpeeds(
            samples_per_s=self.samples_per_s * speed,
            access_s=self.latency_s / 2 * access,
            bytes_per_s=self.bandwidth_bytes_per_s * line,
        )


@dataclass(frozen=True, kw_only=True, eq=False)
class PeerSpeeds:
    """Compute speed, latency and upload bandwidth of every peer, shape ``(N,)`` each.

    ``samples_per_s`` counts per-sample gradients. ``access_s`` is the peer's
    contribution to each message's latency.
    """

    samples_per_s: Floats
    access_s: Floats
    bytes_per_s: Floats

    def transit_times(self, links: CommunicationStep, nbytes: float) -> Floats:
        """Return the transit time of each message of one step, shape ``(M,)``.

        ``nbytes`` is the size of each message, including its header.
        """
        # A sender's bandwidth is shared by all its messages of the step.
        sent = links.fan_out * nbytes / self.bytes_per_s
        ends = self.access_s[links.sources] + self.access_s[links.targets]
        ways: Floats = sent[links.sources] + ends
        return ways

    def server_transit_times(self, peers: Index, nbytes: float | Index) -> Floats:
        """Return the transit time between each given peer and a server."""
        return 2 * self.access_s[peers] + nbytes / self.bytes_per_s[peers]


@dataclass(frozen=True, eq=False)
class CommunicationStep:
    """The M simultaneous messages of one communication step among ``n`` peers.

    If some do not arrive, ``sent`` gives the messages sent per peer, shape ``(N,)``;
    None counts ``sources``.
    """

    sources: Index
    targets: Index
    n: int
    sent: Index | None = None

    @cached_property
    def fan_out(self) -> Index:
        """Number of messages sent by each peer, shape ``(N,)``."""
        if self.sent is not None:
            return self.sent
        return np.bincount(self.sources, minlength=self.n)
