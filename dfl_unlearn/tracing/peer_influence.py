"""The top-level function ``influence``: the trace of one peer, by index or name.

``dfl_unlearn/tracing/round_derivative.py`` has the recursion of the mode ``exact``. It
is the derivative of the plain loop ``train`` in ``tests/oracles/training.py``.
"""

import logging

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import InvalidTypeError, UnknownPeerError
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.after_requests import REMEDY, exactly_removed_peers
from dfl_unlearn.tracing.asked_influence import asked_influence
from dfl_unlearn.tracing.exact_influence import check_horizon
from dfl_unlearn.tracing.influence_trace import (
    Horizon,
    InfluenceMode,
    InfluenceTrace,
    with_network,
)
from dfl_unlearn.tracing.recent_traces import remembered_influence

_LOG = logging.getLogger(__name__)

COURSE_REMEDY = (
    'plot(result, "influence-course"), given the result of unlearn or compare'
)
"""The call that draws the influence of any forget set by round."""


def influence(
    run: TrainedRun,
    peer: int | str,
    *,
    mode: InfluenceMode | None = None,
    rounds: Horizon = None,
) -> InfluenceTrace:
    """Return how a peer's data spread through the network during training.

    The mode ``leave_out`` keeps the other peers' weights in the objective, so that no
    model changes before a message can have reached it. In private training, it also
    keeps the peer's noise. The function ``leave_out`` retrains, and so drops a whole
    peer's noise and gives its weight to the others.

    ``leave_out`` and ``mixing_power`` work with every trainer, and ``dfl-unlearn list
    trainers --verbose`` shows which trainers support the other two modes.
    ``norm_bound`` needs a model that is convex, also under any clipping, and does not
    support ``peer_weighting="updates"``. Neither it nor ``exact`` is available with
    Byzantine peers, ``local_layers``, Flower clients or a custom synchronous trainer.
    ``exact`` also excludes clipping, optimizers other than SGD, and delays in
    synchronous training. After a peer has joined, it needs ``d-sgd``. Where it is not
    available, the default is ``leave_out``.

    The default is ``exact`` for linear models and MLPs, where closed forms make it take
    a few times as long as training. Other models need autograd for it, which is slower,
    so they get ``leave_out`` unless the run is very small. Plots trace only up to the
    last round that they show.

    A run remembers its last eight measured traces, for further calls and figures, until
    an erasure. Each call returns a copy. For plain ``d-sgd`` in float32, ``exact`` is
    computed in that precision, and has about five correct digits; ``track_influence``
    and the metrics of a study use float64.

    After a request, a peer that has left the network raises ``UnknownPeerError``. A
    peer that had no data unlearned gets the ``mixing_power`` estimate for the present
    graph, with a warning.

    Args:
        run: The trained run.
        peer: The peer, as in ``ForgetRequest.whole_peer``.
        mode: ``exact`` differentiates training, ``leave_out`` trains without the peer's
            data, ``norm_bound`` and ``mixing_power`` are estimates. None measures, as
            the plots do, unless that would take over a CPU minute or the run has no
            record; it then estimates, with a warning.
        rounds: The last round to trace, or ``arrival`` for ``reach().half``. Fewer
            rounds cost less, though the replay goes on to the next checkpoint, which it
            must equal. Such a trace is ``partial``, and cannot be stored. None traces
            all.

    Returns:
        The influence on every peer in every round; ``reach()`` summarizes it. It is
        zero once all of the peer's data have been unlearned exactly.

    Raises:
        MissingRecordError: If some of the peer's data were unlearned, but not exactly;
            ``plot(result, "unlearning")`` shows what remains of them.

    Example:
        >>> from dfl_unlearn import PeerData, influence, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> trace = influence(simulate("ring", data, "logistic", rounds=2), 0)
        >>> trace.mode, trace.norms.shape
        ('exact', (2, 4))
    """
    validate.of_type(TrainedRun, why="e.g. simulate(...) or load_run(folder)", run=run)
    check_horizon(rounds)
    refuse_request_as_peer(peer)
    source = run.topology.peer_index(peer)
    has_left = source in run.topology.left
    if has_left and source not in exactly_removed_peers(run):
        raise UnknownPeerError(
            "peer: must be in the network, got "
            f"{format_peer(run.topology.labels, source)}, which has left; use the run "
            f"from before it left; {REMEDY}"
        )
    if mode is None or has_left:
        trace = asked_influence(run, source, rounds)
    else:
        trace = remembered_influence(run, source, mode, rounds=rounds)
    if run.carried_out and trace.mode == "mixing_power":
        _LOG.warning(
            "this estimate is for training on the present graph, without the steps of "
            "unlearning; %s",
            REMEDY,
        )
    return with_network(trace, run)


def refuse_request_as_peer(peer: object) -> None:
    """Say how to follow a forget set or several peers, if given in place of a peer."""
    if isinstance(peer, list | tuple):
        raise InvalidTypeError(
            f"peer: must be one peer, got {validate.safe_repr(peer)}; to draw several, "
            'call plot([influence(run, peer) for peer in peers], "topology")'
        )
    if isinstance(peer, ForgetRequest):
        raise InvalidTypeError(
            f"peer: must be a peer's number or name, got {validate.safe_repr(peer)}; "
            "for the influence of a forget set, call track_influence(run, request) of "
            f"dfl_unlearn.tracing.exact_influence, or {COURSE_REMEDY}"
        )
