"""The top-level function ``influence``: in training, or in unlearning.

``dfl_unlearn/tracing/round_derivative.py`` has the recursion of the mode ``exact``. It
is the derivative of the plain loop ``train`` in ``tests/oracles/training.py``.
"""

import logging
from collections.abc import Iterable
from dataclasses import replace
from typing import get_args, overload

import numpy as np

from dfl_unlearn._core import validate
from dfl_unlearn._core.peer_names import format_peer
from dfl_unlearn._core.roster import Peer
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.errors import InvalidArgumentError, UnknownPeerError
from dfl_unlearn.evaluation.twin.course import remains_of
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.after_requests import REMEDY, exactly_removed_peers
from dfl_unlearn.tracing.asked_influence import asked_influence
from dfl_unlearn.tracing.exact_influence import asked_for, check_horizon
from dfl_unlearn.tracing.influence_matrix import InfluenceMatrix, influence_matrix
from dfl_unlearn.tracing.influence_trace import (
    Horizon,
    InfluenceMode,
    InfluenceTrace,
    groups_of,
    hops_from_nearest,
    with_network,
)
from dfl_unlearn.tracing.recent_traces import remembered_influence
from dfl_unlearn.tracing.state_reconstruction import TracedSamples
from dfl_unlearn.unlearning.contracts import Outcome

_LOG = logging.getLogger(__name__)

Samples = ForgetRequest | Peer | Iterable[Peer]
"""A forget set, or one or several peers for all of their data."""


@overload
def influence(  # type: ignore[overload-overlap]
    run: TrainedRun,
    peer: None = None,
    *,
    mode: InfluenceMode | None = None,
    rounds: int | None = None,
    group: str | None = None,
) -> InfluenceMatrix: ...
@overload
def influence(
    run: TrainedRun | Outcome,
    peer: Samples | None = None,
    *,
    mode: InfluenceMode | None = None,
    rounds: Horizon = None,
    group: str | None = None,
) -> InfluenceTrace: ...
def influence(
    run: TrainedRun | Outcome,
    peer: Samples | None = None,
    *,
    mode: InfluenceMode | None = None,
    rounds: Horizon = None,
    group: str | None = None,
) -> InfluenceTrace | InfluenceMatrix:
    """Return how some data spread in training, or what remains of them in unlearning.

    ``influence(run, peer)`` follows a forget set through training. ``influence(run)``
    is the matrix of all peers' data in the last round. ``influence(outcome)`` is the
    metric ``remaining-influence`` after each round of the protocol, counted from 1; a
    protocol without rounds has one step. If its request has a round, the protocol is
    one step in that round, and the later rounds of training follow. Once the models of
    all rounds exceed 512 MiB, only every second, fourth, ... round is measured.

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
        run: The trained run, or the outcome of unlearning.
        peer: A peer, as in ``ForgetRequest.whole_peer``, a list of peers, or any
            request for samples. Leave it out for the matrix, and for an outcome.
        mode: ``exact`` differentiates training, ``leave_out`` trains without the peer's
            data, ``norm_bound`` and ``mixing_power`` are estimates. None measures, as
            the plots do, unless that would take over a CPU minute (an hour for the
            matrix) or the run has no record; it then estimates a trace, with a warning,
            and refuses the matrix.
        rounds: The last round to trace, or ``arrival`` for ``reach().half``. Fewer
            rounds cost less, though the replay goes on to the next checkpoint, which it
            must equal. Such a trace is ``partial``, and cannot be stored. None traces
            all.
        group: A node attribute of the graph, which ``to_frame()`` adds as a column. A
            stored run keeps the attributes whose values are texts, numbers or tuples.

    Returns:
        The influence on every peer in every round; ``reach()`` summarizes it. It is
        zero once all of the peer's data have been unlearned exactly.

    Raises:
        InvalidArgumentError: If an option does not apply, or ``group`` is unknown.
        MissingInputError: If the matrix cannot be measured, and ``mode`` is None.
        MissingRecordError: If some of the peer's data were unlearned, but not exactly;
            ``influence(outcome)`` shows what remains of them.
        UnsupportedRequestError: If a request for a run has an earlier ``round``, or an
            outcome has no twin; see ``evaluate``.

    Example:
        >>> from dfl_unlearn import PeerData, influence, simulate
        >>> data = PeerData.load("digits", peers=4)
        >>> trace = influence(simulate("ring", data, "logistic", rounds=2), 0)
        >>> trace.mode, trace.norms.shape
        ('exact', (2, 4))
    """
    why = (
        "e.g. simulate(...), unlearn(...) or one outcome of a comparison, result[name]"
    )
    validate.of_type((TrainedRun, Outcome), why=why, run=run)
    check_horizon(rounds)
    if mode is not None:
        validate.one_of(get_args(InfluenceMode), mode=mode)
    if group is not None:
        groups_of((run.run if isinstance(run, Outcome) else run).topology, group)
    if isinstance(run, Outcome):
        for name, value in {"peer": peer, "mode": mode, "rounds": rounds}.items():
            if value is not None:
                raise InvalidArgumentError(
                    f"{name}: must be left out for an outcome, got "
                    f"{validate.safe_repr(value)}; for the influence in training, call "
                    "influence(outcome.run, outcome.request, ...)"
                )
        return replace(_remaining(run), group=group)
    if peer is not None:
        return replace(_in_training(run, peer, mode, rounds), group=group)
    if rounds == "arrival":
        raise InvalidArgumentError(
            "rounds: must be a number for the matrix, got 'arrival'; give a peer too"
        )
    return replace(influence_matrix(run, mode, rounds), group=group)


def _in_training(
    run: TrainedRun, peer: Samples, mode: InfluenceMode | None, rounds: Horizon
) -> InfluenceTrace:
    if isinstance(peer, Iterable) and not isinstance(peer, str):
        peer = ForgetRequest.whole_peers(peer)
    source = asked_for(run, peer)
    has_left = source in run.topology.left
    if has_left and source not in exactly_removed_peers(run):
        assert not isinstance(source, ForgetRequest)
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


def _remaining(outcome: Outcome) -> InfluenceTrace:
    """Return the distances to the twin, as shares of their mean without the request."""
    run, request = outcome.run, outcome.request
    before, rounds, distances = remains_of(outcome)
    stays = np.isin(np.arange(run.topology.n), outcome.members)
    unit = before[stays].mean() or np.nan  # as the metric, if it had no influence
    trace = InfluenceTrace(
        source=int(request.requester),
        owners=tuple(map(int, request.peers)),
        mode="twin",
        rounds=rounds.copy(),
        norms=np.where(stays, distances / unit, 0.0),
        hops=np.where(stays, hops_from_nearest(run.topology, request.peers), -1),
        vacuous=np.zeros_like(stays),
        forget_set=TracedSamples(run, request).forget_set,
        protocol=outcome.label + f" in round {request.round}" * bool(request.round),
        before=np.where(stays, before / unit, 0.0),
    )
    return replace(with_network(trace, run), joined={})
