r"""Graph unlearning at one peer, and its propagation to the others.

Peers that hold parts of one graph (``partition_graph``) train one GNN by gossip. The
requester takes an unlearning step, and the peers continue averaging. With a doubly
stochastic mixing matrix, a change :math:`\delta` at one of N peers moves their mean by
:math:`\delta / N`. The minimizer of the mean loss also moves by :math:`1/N` of the step
that the requester's local loss calls for, so averaging dilutes the local step to the
correct one. Until consensus, however, the requester has overshot and the others have
not moved. Broadcasting the step, divided by N, gives the result at once.

Edges between peers are dropped, so that no peer holds copies of another's nodes.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn._core.progress import phase
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.rounds.gossip_averaging import as_csr, mix
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.errors import InvalidArgumentError, UnsupportedRequestError
from dfl_unlearn.graph.at_peer import unlearn_at_owner
from dfl_unlearn.graph.data import GraphData
from dfl_unlearn.graph.forget import Forgotten, GraphMethod
from dfl_unlearn.graph.network_references import retrained_networks
from dfl_unlearn.graph.networks.models import GraphModel
from dfl_unlearn.graph.partition import GraphParts
from dfl_unlearn.graph.training import TrainedGraph
from dfl_unlearn.graph.verify import VerificationReport, Verifier
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.arguments import warn_of_ambiguities
from dfl_unlearn.unlearning.single_model.interface import UnlearningMethod

Spread = Literal["gossip", "broadcast"]

_SENT = Assumption(
    name="what is released is the new network",
    value="every peer gets a share of the step",
    source="proven",
    state="violated",
    note="the step reveals information about the original model, which has no noise",
)


@dataclass(frozen=True, kw_only=True, eq=False)
class PeerForgot:
    """The effect of one peer's graph forget request on all peers.

    Attributes:
        run: The run before the request.
        parts: The partition of the graph among the peers.
        own: The result at the requester, on its part of the graph.
        params: All peers' parameters right after unlearning, shape ``(N, P)``.
    """

    run: TrainedRun
    parts: GraphParts
    own: Forgotten
    params: Tensor

    @property
    def peer(self) -> int:
        """The requester."""
        return self.own.request.requester

    def verify(
        self,
        verifier: Verifier,
        rounds: Sequence[int] = (0, 1, 2, 5, 10),
        references: Sequence[TrainedRun] | None = None,
    ) -> Iterator["PeerVerdict"]:
        """Verify unlearning at every peer after given numbers of gossip rounds.

        Only a simulator can measure this: the forget set is shown to all models, which
        no peer could do. The original and retrained models are averaged equally often.

        Args:
            verifier: Sets the number of references and gives the verdicts.
            rounds: Numbers of gossip rounds, ascending.
            references: Result of ``retrained``; None trains them.

        Yields:
            One verdict per peer and number of rounds.
        """
        if references is None:
            references = self.retrained(verifier.references, verifier.seed)
        graph, left = self.parts.separated(), self._updated_graph
        states = [self.run.state.params, self.params]
        states += [each.state.params for each in references]
        hops = self.run.topology.hops(self.peer)
        weights = as_csr(self.run.topology.weights, self.params.dtype)
        at = 0
        for wanted in rounds:
            for _ in range(wanted - at):
                states = [mix(state, weights) for state in states]
            at = wanted
            for peer in range(self.parts.peers):
                before, after, *others = (state[peer] for state in states)
                asked = replace(
                    self.own,
                    before=self._as_trained_graph(before, graph),
                    after=self._as_trained_graph(after, left),
                    how=None,
                )
                report = verifier.verify(
                    asked, [self._as_trained_graph(each, left) for each in others]
                )
                yield PeerVerdict(peer, int(hops[peer]), wanted, report)

    @phase("retraining")
    def retrained(self, count: int, seed: int = 0) -> list[TrainedRun]:
        """Retrain all peers on the updated graph ``count`` times, with new seeds."""
        request = self.own.request
        run = self.run.on_remaining_graph(request)
        data = replace(run.data, node_owner=self.parts.owner).without(request)
        return retrained_networks(replace(run, data=data), count, seed)

    @property
    def _model(self) -> GraphModel:
        assert isinstance(self.run.model, GraphModel)
        return self.run.model

    @property
    def _updated_graph(self) -> GraphData:
        """The updated graph, with the training nodes of all peers."""
        graph = self.own.after.graph
        return replace(graph, train=self.parts.graph.train & graph.alive)

    def _as_trained_graph(self, params: Tensor, graph: GraphData) -> TrainedGraph:
        return replace(self.own.before, model=self._model.on(graph), params=params)


@dataclass(frozen=True)
class PeerVerdict:
    """The verification of one peer's model ``rounds`` gossip rounds after a request.

    ``hop`` is the peer's distance from the requester.
    """

    peer: int
    hop: int
    rounds: int
    report: VerificationReport


@phase("unlearning")
def forget_at_peer(
    run: TrainedRun,
    parts: GraphParts,
    request: ForgetRequest,
    method: GraphMethod | UnlearningMethod[TensorBatch] | str = "gif",
    *,
    spread: Spread = "gossip",
    seed: int | RngTree = 0,
) -> PeerForgot:
    """Unlearn part of the graph at one peer of a trained run.

    The result cannot be compared or stored; for that, pass the request to ``unlearn``.

    Args:
        run: Result of ``simulate`` on the data and model from ``peers_of``.
        parts: The partition that was passed to ``peers_of``.
        request: The forget request; all its items must belong to the requester.
        method: The method, applied to the requester's model on its part of the graph.
        spread: With ``gossip``, only the requester changes and averaging spreads the
            update. With ``broadcast``, every peer applies 1/N of the step, and any
            certificate is only heuristic.
        seed: Seed of the method's randomness.

    Returns:
        All peers' models after unlearning.

    Raises:
        InvalidArgumentError: If run and parts are of different graphs.
        InvalidForgetSetError: If another peer holds part of the forget set.
        UnsupportedRequestError: If the method's result is local state or a new model,
            which other peers cannot adopt.

    Example:
        >>> from dfl_unlearn import SimulationConfig, simulate
        >>> from dfl_unlearn.graph import load_graph, partition_graph, peers_of
        >>> parts = partition_graph(load_graph("karate"), 3)
        >>> run = simulate("ring", *peers_of(parts, "sgc"), SimulationConfig(rounds=5))
        >>> node = int((parts.owner == 1).argmax())
        >>> done = forget_at_peer(run, parts, ForgetRequest.graph(1, nodes=[node]))
        >>> (done.params != run.state.params).any(dim=1).tolist()
        [False, True, False]
    """
    validate.one_of(("gossip", "broadcast"), spread=spread)
    request.require_undated("for forget_at_peer")
    graph = parts.separated()
    model = run.model
    if (
        not isinstance(model, GraphModel)
        or model.graph.fingerprint() != graph.fingerprint()
    ):
        raise InvalidArgumentError(
            "parts: must be those that the run was trained on, got another graph; "
            "train with what peers_of(parts) gives"
        )
    data = replace(run.data, node_owner=parts.owner)
    warn_of_ambiguities([request], (), data)
    request = replace(request.resolve(data), test_items=())
    peer, *others = request.peers
    if others:
        raise UnsupportedRequestError(
            f"request: must have one owner here, got {len(request.peers)}; call "
            "unlearn(run, request, method)"
        )
    own = replace(
        graph,
        train=graph.train & (parts.owner == peer),
        conditions=(*graph.conditions, *((_SENT,) if spread == "broadcast" else ())),
    )
    done, change = unlearn_at_owner(
        replace(run, personal={}), request, method, own, seed
    )
    if done.method in ("retrain", "graph-eraser") or done.after.model.operators:
        raise UnsupportedRequestError(
            f"method: must change the model that peers share, got {done.method!r}, "
            f"which builds a local one; call unlearn(run, request, {done.method!r})"
        )
    params = run.state.params.double()
    if spread == "broadcast":
        params = params + change.double() / parts.peers
    else:
        params = params.clone()
        params[peer] += change
    return PeerForgot(
        run=run, parts=parts, own=done, params=params.to(run.state.params)
    )
