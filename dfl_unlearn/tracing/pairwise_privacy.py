"""How much each peer can learn about a forget set from private training.

The observer keeps every message that it received, and its own data and noise. It does
not hear other links. The two scenarios are training with and without the forget set,
with the same divisors (``docs/derivations.md`` D20 and D29).
"""

import math
from collections.abc import Collection, Iterable, Set
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import groupby
from typing import TYPE_CHECKING, Any, NamedTuple

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn._core.roster import Peer, Position, Roster
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.accounting.bounds.dp_gossip_single_observer import observable_dp_rounds
from dfl_unlearn.accounting.bounds.pairwise_gossip_privacy import NoisyGossip
from dfl_unlearn.accounting.gaussian import gaussian_epsilon
from dfl_unlearn.accounting.group_privacy import group_curve
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.accounting.rdp import rdp_to_epsilon
from dfl_unlearn.accounting.rdp_conversion import DEFAULT_ORDERS
from dfl_unlearn.data.forget import ForgetRequest, ResolvedRequest
from dfl_unlearn.engine.trainers.dp_gossip import DpGossip
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidForgetSetError,
    InvalidPrivacyParameterError,
)
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.pairwise_privacy_conditions import (
    NO_NOISE,
    ProvenBound,
    charged_rounds,
    proven_bound,
)

if TYPE_CHECKING:
    import pandas as pd

Observers = Peer | Iterable[Peer | Collection[Peer]] | None
Group = tuple[int, ...]

DELTA = 1e-5
WORK = 400_000_000
"""Limit on iterations * observers * rounds * entries of W; a few seconds."""
_SUMMARY_WORK = 1_500_000  # about 20 ms
_OVERHEAD = 2_500  # of one iteration, in the same unit
_FEWEST, _ENOUGH, _MOST = 10, 200, 2_000  # iterations
_LIMITED = "the search was cut short by its size limit; pass fewer observers"
_UP = 1 + 1e-12


class PairwiseRow(NamedTuple):
    """The privacy loss towards one observer; see ``pairwise_epsilon``."""

    observer: int | Group
    hops: int
    mu: float
    epsilon: float
    bound: str

    def named(self, roster: Roster) -> dict[str, Any]:
        """Return the fields, with names in place of the observer's positions."""
        who = self.observer
        name = (
            tuple(map(roster.key, who)) if isinstance(who, tuple) else roster.key(who)
        )
        return self._asdict() | {"observer": name}


def pairwise_epsilon(
    run: TrainedRun,
    request: ForgetRequest,
    delta: float = DELTA,
    observers: Observers = None,
) -> "pd.DataFrame":
    """Return a proven privacy loss of a forget set towards every other peer.

    The observer keeps all that it received in training with ``DpGossip``, and does not
    hear other links. Its view is (epsilon, delta)-indistinguishable from its view of
    the same training without the forget set. The loss falls with distance if the model
    is linear or linearized, the inputs have a public norm bound, and training used
    ``rate=1``, ``form="atc"``, a constant learning rate and a fixed, reliable network
    (``docs/derivations.md`` D29). Other runs get a weaker bound.

    The work is limited to a few seconds. If observers * rounds * entries of W exceeds
    about 2 million, the result is a looser upper bound and says so.

    The bound ``pairwise`` also needs samples at every peer, uniform weights of the
    peers and no augmentation, and it is looser in large networks. ``rounds seen`` needs
    honest peers on a fixed graph, and the same settings in all rounds. ``all rounds``
    needs training by ``dp-gossip`` alone, no earlier request, and samples left at every
    owner.

    The epsilon between peers also appears in certificates, reports,
    ``dfl-unlearn ledger``, the plot ``pairwise-epsilon``, and the metrics
    ``pairwise-epsilon`` and ``farthest-epsilon``.

    Args:
        run: The trained run.
        request: Selects the samples; it is not applied. Mu grows in proportion to their
            number.
        delta: Failure probability, in (0, 1).
        observers: A list of peers, with one row each. A set of peers, alone or in the
            list, colludes. None lists all peers but a sole owner.

    Returns:
        One row per observer, with these columns:

        * ``observer``: its name or number, or a tuple of the colluding peers.
        * ``hops``: its distance from the nearest owner. At 0 hops it owns some of the
          samples, and the bound covers the others.
        * ``mu``: a Gaussian-DP parameter of its view. The Rényi cost at order alpha is
          at most alpha * mu**2 / 2.
        * ``epsilon``: an upper bound. With sampled batches it comes from the RDP
          accountant, and is smaller than ``mu`` implies.
        * ``bound``: ``pairwise``; or ``rounds seen``, ``all rounds`` or ``none``,
          followed by the assumption that failed. With ``none``, as after training
          without noise, epsilon is infinite. Unverified assumptions, such as those on
          pretrained weights, follow ``conditional on``.

    Raises:
        InvalidForgetSetError: If the request is empty or does not fit the data.
        InvalidPrivacyParameterError: If delta is outside its range.
        UnknownPeerError: If an observer is not in the network.
        InvalidArgumentError: If an observer is empty or owns the entire forget set.

    Example:
        >>> from dfl_unlearn import DpGossip, ForgetRequest, LocalSteps, PeerData
        >>> from dfl_unlearn import SimulationConfig, pairwise_epsilon, simulate
        >>> trainer = DpGossip(rate=1, clip_norm=12, noise_multiplier=10)
        >>> local = LocalSteps(learning_rate=0.05)
        >>> config = SimulationConfig(rounds=20, trainer=trainer, local=local)
        >>> run = simulate("ring", PeerData.load("digits", peers=8), "logistic", config)
        >>> request = ForgetRequest.samples(0, [0])
        >>> pairwise_epsilon(run, request, observers=[1, 4, {3, 5}]).round(2)
          observer  hops    mu  epsilon     bound
        0        1     1  0.45     1.76  pairwise
        1        4     4  0.11     0.39  pairwise
        2   (3, 5)     3  0.17     0.60  pairwise
    """
    import pandas as pd

    loss = PairwiseLoss.of(run, request, delta)
    rows = [row.named(run.topology.roster) for row in loss.rows(observers)]
    return pd.DataFrame(rows, columns=list(PairwiseRow._fields))


def worst_by_hops(rows: Iterable[PairwiseRow]) -> list[PairwiseRow]:
    """Return the row with the largest epsilon at each distance, nearest first."""
    ordered = sorted(rows, key=lambda row: (row.hops, -row.epsilon))
    return [next(same) for _, same in groupby(ordered, key=lambda row: row.hops)]


def one_sample_request(run: TrainedRun, peer: int | str) -> ForgetRequest:
    """Return a request for one sample of a peer, whose bound holds for any of them.

    Bounds depend on a sample only if it is the last of its class, so this takes one of
    the rarest class.
    """
    data, number = run.data, run.topology.member(peer)
    own = np.flatnonzero(data.keep[data.rows(number)])
    if not len(own):
        raise InvalidForgetSetError(
            f"peer: must have a sample, got {format_peer(run.topology.labels, number)},"
            " which has none; choose another peer"
        )
    labels = data.store.labels.numpy()
    if data.num_classes and labels.ndim == 1:
        counts = np.bincount(labels[data.keep])
        own_labels = labels[data.rows(number)][own]
        frequencies = counts[own_labels]
        own = own[np.argsort(frequencies, kind="stable")]
    return ForgetRequest.samples(number, [int(own[0])])


@dataclass(frozen=True, kw_only=True, eq=False)
class PairwiseLoss:
    """The privacy loss of one forget set towards any observers.

    Attributes:
        run: The trained run.
        request: The resolved request.
        delta: Failure probability.
        proven: The strongest bound whose assumptions hold.
        further: Rounds of the same training, without the forget set, that follow.
    """

    run: TrainedRun
    request: ResolvedRequest
    delta: float
    proven: ProvenBound
    further: int = 0

    @classmethod
    def of(
        cls,
        run: TrainedRun,
        request: ForgetRequest,
        delta: float = DELTA,
        *,
        further: int = 0,
    ) -> "PairwiseLoss":
        """Validate the arguments of ``pairwise_epsilon`` and check the assumptions."""
        validate.of_type(TrainedRun, why="e.g. simulate(...) or outcome.run", run=run)
        validate.of_type(ForgetRequest, request=request)
        validate.number(
            delta=delta, above=0, below=1, error=InvalidPrivacyParameterError
        )
        if request.is_nothing or request.is_held_out:
            raise InvalidForgetSetError(
                "request: must name samples, got an empty request; use "
                "ForgetRequest.samples(peer, [0])"
            )
        request = run.resolved(request.require_samples())
        proven = proven_bound(run, request)
        return cls(
            run=run, request=request, delta=delta, proven=proven, further=further
        )

    @cached_property
    def hops(self) -> NDArray[np.int64]:
        """Distance of each peer from the nearest owner, ``(N,)``; -1 if it has left."""
        found = np.full(self.run.topology.n, -1, dtype=np.int64)
        layers = nx.bfs_layers(self.run.topology.graph, list(self.request.peers))
        for hop, peers in enumerate(layers):
            found[peers] = hop
        return found

    @cached_property
    def local_epsilon(self) -> float:
        """Epsilon against an observer of all messages; no peer learns more."""
        if self.proven.name == "none":
            return math.inf
        return self._composed(charged_rounds(self.run))[1]

    def rows(
        self, observers: Observers = None, *, work: int = WORK
    ) -> list[PairwiseRow]:
        """Return the rows of ``pairwise_epsilon``; for ``work`` see ``WORK``."""
        groups = self._groups(observers)
        hops = [int(self.hops[list(group)].min()) for group in groups]
        by_hops = {hop: self._without_search(hop) for hop in set(hops)}
        rows = [
            PairwiseRow(group[0] if len(group) == 1 else group, hop, *by_hops[hop])
            for group, hop in zip(groups, hops, strict=True)
        ]
        if self.proven.name != "pairwise":
            return rows
        nearest = 2 if len(self.request.peers) == 1 else 1  # nearer ones hear it all
        far = [k for k, row in enumerate(rows) if row.hops >= nearest and row.mu > 0]
        for k in far:
            mu, bound = self._search(groups[k], work // len(far))
            mu = min(mu, rows[k].mu)
            epsilon = gaussian_epsilon(mu, self.delta)
            rows[k] = rows[k]._replace(mu=mu, epsilon=epsilon, bound=str(bound))
        return rows

    def summary(self) -> str:
        """Return epsilon for any peer and for a farthest one, with little work."""
        if self.proven.name == "none":
            why = self.proven.remark
            return why if why == NO_NOISE else f"no ε is proven: {why}"
        text, far = f"ε ≤ {round_up(self.local_epsilon, 3):g}", int(self.hops.argmax())
        if self.hops[far] > 1 and self.proven.name != "all rounds":
            (row,) = self.rows(Position(far), work=_SUMMARY_WORK)
            text += (
                f" next door, ε ≤ {round_up(row.epsilon, 3):g} at "
                f"{format_peer(self.run.topology.labels, far)}, {row.hops} hops away"
            )
        return f"{text} (δ = {round_up(self.delta):g}; bound {self.proven})"

    def _groups(self, observers: Observers) -> list[Group]:
        """Return each observer as the ascending indices of its peers."""
        network, owners = self.run.topology, set(self.request.peers)
        if observers is None:
            return [(i,) for i in network.members.tolist() if owners != {i}]
        entries: list[Any]
        if isinstance(observers, str | Set) or not isinstance(observers, Iterable):
            entries = [observers]
        else:
            entries = list(observers)
        groups: list[Group] = []
        for entry in entries:
            if isinstance(entry, str) or not isinstance(entry, Iterable):
                group = {network.member(entry)}
            else:
                group = {network.member(peer) for peer in entry}
            if not group or owners <= group:
                raise InvalidArgumentError(
                    "observers: must be peers that do not own the entire forget set, "
                    f"got {validate.safe_repr(entry)}; name other peers"
                )
            groups.append(tuple(sorted(group)))
        return groups

    def _without_search(self, hops: int) -> tuple[float, float, str]:
        """Return mu, epsilon and the bound from the number of observed rounds."""
        proven, trained = self.proven, self.run.state.round
        if proven.name == "none":
            return math.inf, math.inf, str(proven)
        if hops == 0:
            why = "the observer owns some of the samples; the bound covers the others"
            proven = replace(proven, name="all rounds", remark=why)
        if proven.name == "all rounds":
            return *self._composed(charged_rounds(self.run)), str(proven)
        form = self._trainer.form
        seen = observable_dp_rounds(np.array([hops]), trained + self.further, form)
        return *self._composed(min(int(seen[0]), trained)), str(proven)

    def _composed(self, rounds: int) -> tuple[float, float]:
        """Return mu and epsilon of the owners' messages in so many rounds."""
        size = float(np.linalg.norm(self._counts))
        mu = math.sqrt(rounds) * size / self._trainer.noise_multiplier * _UP
        epsilon = gaussian_epsilon(mu, self.delta)
        if self._trainer.rate < 1 and rounds:
            rdp = rounds * self._rdp_of_round * _UP
            amplified = rdp_to_epsilon(DEFAULT_ORDERS, rdp, self.delta).epsilon
            epsilon = min(epsilon, amplified)
        return mu, epsilon

    def _search(self, group: Group, work: int) -> tuple[float, ProvenBound]:
        """Return mu by D29, infinite if ``work`` allows no search, and the bound."""
        gossip, network = self._gossip, self.run.topology
        entries = max(gossip.weights.nnz, 48)
        full = work // ((gossip.rounds + gossip.further) * entries + _OVERHEAD)
        steady = work // (entries + _OVERHEAD)
        if steady < _FEWEST:
            return math.inf, replace(self.proven, name="rounds seen", remark=_LIMITED)
        heard = np.zeros(network.n, dtype=np.bool_)
        senders = network.graph.pred if network.directed else network.graph.adj
        for peer in group:  # also those whose weight is 0
            heard[[peer, *senders[peer]]] = True
        mu = math.inf
        if full >= _FEWEST:
            mu = gossip.mu(heard, iterations=min(full, _MOST))
        simple = math.inf
        if full < _MOST:
            simple = gossip.mu(heard, iterations=min(steady, _ENOUGH), steady=True)
        if full >= _ENOUGH and mu <= simple * (1 + 1e-6):
            return mu, self.proven
        remark = "; ".join(filter(None, (self.proven.remark, _LIMITED)))
        return min(mu, simple), replace(self.proven, remark=remark)

    @property
    def _trainer(self) -> DpGossip:
        trainer = self.run.config.trainer
        assert isinstance(trainer, DpGossip)
        return trainer

    @cached_property
    def _counts(self) -> NDArray[np.int64]:
        """Each peer's number of samples in the forget set, shape ``(N,)``."""
        data = self.run.data
        return np.bincount(data.owner[self.request.mask(data)], minlength=data.n)

    @cached_property
    def _rdp_of_round(self) -> NDArray[np.float64]:
        """RDP of the forget set in one round; the owners' noises are independent."""
        step = SampledGaussianMechanism(
            rate=self._trainer.rate, noise_multiplier=self._trainer.noise_multiplier
        )
        sizes, owners = np.unique(self._counts[self._counts > 0], return_counts=True)
        curves = np.array([group_curve(step, int(size)).values for size in sizes])
        total: NDArray[np.float64] = (owners[:, None] * curves).sum(axis=0)
        return total

    @cached_property
    def _gossip(self) -> NoisyGossip:
        """The training rounds, in units of learning rate times clipping norm."""
        stored = self.run.data.sizes
        return NoisyGossip(
            weights=self.run.topology.weights,
            lipschitz=self.proven.lipschitz,
            noise_std=self._trainer.noise_multiplier / stored,
            sensitivity=self._counts / stored,
            rounds=self.run.state.round,
            further=self.further,
        )
