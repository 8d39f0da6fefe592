r"""The exact influence of a peer's data on every peer: training, differentiated.

With the weight :math:`\omega` on what may be forgotten (1 present, 0 absent),
:math:`S_i = \partial x_i / \partial\omega` at :math:`\omega = 1` is carried through a
replay of the run (``engine.tracing.tangents`` has the recursion): from the recorded
initial state, with the same batches, through every local step, momentum and mixing.

What :math:`\omega` means:

* ``fixed`` requests: a batch keeps its divisor, so :math:`\omega` multiplies the rows'
  losses and :math:`\dot\nabla` is their part of the batch gradient;
* ``local_mean`` requests: the batch loss is :math:`\sum \omega_r \ell_r / \sum
  \omega_r`, so what is left gains what the rows lose;
* a whole peer (an index, or a request of kind ``peer``): its data term is multiplied,
  its divisor, its l2 term and its share in the network stay. ``leave_out`` of a whole
  peer is the retraining of ``ForgetRequest.whole_peer``, which also drops the l2 term
  and gives the share to the others: a larger change than :math:`\omega = 0`.

:math:`S` is a derivative: the state without the data is :math:`X - S` to first order
only. ``leave_out`` trains without them.
"""

import logging
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from typing import Literal, get_args

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._base import validate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.failures.rounds import RoundsOfFaults
from dfl_unlearn.engine.folder.stored_influence import kept_influence
from dfl_unlearn.engine.rounds.least_squares import is_closed_form
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.simulator import retrain, samples_per_round
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.threads import limited_threads
from dfl_unlearn.engine.tracing.cone import by_events, pushed_masses
from dfl_unlearn.engine.tracing.difference import measured_difference
from dfl_unlearn.engine.tracing.linear import (
    derivative_of,
    refuse_undifferentiable,
    trainer_round,
    undifferentiable,
)
from dfl_unlearn.engine.tracing.replay import Chosen, Replay
from dfl_unlearn.engine.tracing.tangents import Reversible
from dfl_unlearn.engine.trainers.asynchronous.contract import EventTrainer
from dfl_unlearn.engine.trainers.contract import method_of, mixing_networks
from dfl_unlearn.engine.trainers.push_sum import PushSum
from dfl_unlearn.engine.trainers.theory import gaps, uncovered
from dfl_unlearn.engine.training.memory import influence_memory
from dfl_unlearn.errors import (
    InvalidArgumentError,
    MissingRecordError,
    NumericalError,
    ReplayDivergedError,
    ResourceError,
    UnsupportedModelError,
    UnsupportedRequestError,
)
from dfl_unlearn.record.influence import (
    InfluenceMode,
    InfluenceTrace,
    best_trace,
    influence_trace,
    mixing_power,
)
from dfl_unlearn.record.round_weights import Mixing, RoundWeights

_LOG = logging.getLogger(__name__)

# Per-sample gradients of the run times parameters up to which a replay is made unasked.
_AFFORDABLE = 5e8
_MEASURABLE = 2e10  # the same for two plain trainings, where nothing else tells
_AUTOGRAD = 10  # a model without closed forms takes about so many times longer


def track_influence(
    run: TrainedRun,
    what: ForgetRequest | int,
    mode: InfluenceMode = "exact",
    *,
    every: int = 1,
    vectors: bool = False,
) -> InfluenceTrace:
    """Return how the influence of some data spread while the network was trained.

    Costs about two to three gradients per peer and step, for the peers that the data
    have reached.

    Args:
        run: The trained run; its record must hold ``initial_state``.
        what: A forget request, or a peer for all of its data.
        mode: ``exact`` differentiates a replay of training; ``leave_out`` trains beside
            it without the data, which serves every trainer; the others are those of
            ``influence_trace`` (``norm_bound`` for a peer only).
        every: Rounds between the rows of these two; the last round is always one.
        vectors: Whether these two keep the changes and not only their norms.

    Returns:
        The trace; exactly 0 where no message can have carried the data.

    Raises:
        MissingRecordError: If training kept no initial state.
        UnsupportedRequestError: If training clipped per sample, or is no iteration
            whose derivative is known.
        ReplayDivergedError: If the replay does not end in the run's state.
        ResourceError: If it would not fit into memory.

    Example:
        >>> from dfl_unlearn import PeerData, SimulationConfig, simulate
        >>> data = PeerData.load("gaussian-classes", peers=4, seed=0)
        >>> run = simulate("ring", data, "logistic", SimulationConfig(rounds=5))
        >>> trace = track_influence(run, 0)
        >>> (trace.norms > 0).all(axis=1).tolist()  # the far peer is two hops away
        [False, True, True, True, True]
    """
    validate.of_type(TrainedRun, run=run)
    validate.one_of(get_args(InfluenceMode), mode=mode)
    validate.integer(every=every, at_least=1)
    validate.of_type(bool, vectors=vectors)
    chosen = Chosen(run, what)
    if mode == "norm_bound" or mode == "mixing_power":
        return _cheap(run, what, chosen, mode)
    if mode == "exact":
        refuse_undifferentiable(run)
    replay = Replay(run)
    kept = -(-replay.rounds // every) if vectors else 0
    influence_memory(run, kept=kept).check()
    with limited_threads(run.config.threads):
        follow = _exact if mode == "exact" else measured_difference
        return follow(replay, chosen, every, vectors)


def _cheap(
    run: TrainedRun,
    what: ForgetRequest | int,
    chosen: Chosen,
    mode: Literal["norm_bound", "mixing_power"],
) -> InfluenceTrace:
    if run.record is None:
        raise MissingRecordError(
            f"run: must hold a record for mode={mode!r}, got none; use the run that "
            "training gave"
        )
    if mode == "norm_bound" and isinstance(what, ForgetRequest) and what.kind != "peer":
        raise UnsupportedRequestError(
            f"mode: must be 'exact' or 'mixing_power' for a request of kind "
            f"{what.kind!r}, got 'norm_bound'; training recorded the norms of whole "
            "peers' gradients only: give the peer, or influence_trace gradient_norms"
        )
    if mode == "mixing_power":
        return next(by_mixing(run, [chosen.source], run.record.rounds))
    return influence_trace(
        run.record, run.topology, chosen.source, mode, mixing=mixing_of(run, mode)
    )


def by_mixing(
    run: TrainedRun, sources: Sequence[int], rounds: int
) -> Iterator[InfluenceTrace]:
    """Yield where averaging alone carried what some peers added: ``mixing_power``."""
    if isinstance(run.config.trainer, EventTrainer):
        yield from by_events(run, sources, rounds)
        return
    if is_closed_form(run.config, 0):  # one sum gives every peer the same share
        for source in sources:
            trace = mixing_power(run.topology, source, rounds)
            share = 1 / len(run.topology.members)
            yield replace(trace, norms=np.full_like(trace.norms, share))
        return
    mixing, form = mixing_of(run, "mixing_power"), run.config.trainer.form
    if mixing is not None and len(sources) > 1:
        mixing = cache(mixing)
    mass = (
        pushed_masses(run, rounds) if isinstance(run.config.trainer, PushSum) else None
    )
    for source in sources:
        trace = mixing_power(run.topology, source, rounds, mixing=mixing, form=form)
        yield trace if mass is None else replace(trace, norms=trace.norms / mass)


def mixing_of(
    run: TrainedRun, mode: Literal["norm_bound", "mixing_power"] = "norm_bound"
) -> Mixing | None:
    """Return what mixed in each round of training, None where that is always W.

    Args:
        run: The trained run.
        mode: What it is for.

    Returns:
        For ``influence_trace``.

    Raises:
        UnsupportedRequestError: If peers restarted from their own checkpoints, whose
            influence no bound follows, or training was not of the kind of D-SGD.
    """
    why = uncovered(run, despite=("tracker", "noise", "weights"))
    if mode == "norm_bound" and why:
        raise UnsupportedRequestError(
            f"mode: must be 'mixing_power' for {why}, got 'norm_bound', which holds "
            "for gradient steps and products with W only; or measure by 'leave_out'"
        )
    draws = run.faults()
    if draws is None:
        schedule = mixing_networks(run.config.trainer, run.schedule)
        if schedule is run.topology:
            return None
        works = np.ones(run.topology.n, dtype=np.bool_)
        return lambda t: RoundWeights(by_age=(schedule.at(t).weights,), works=works)
    if mode == "norm_bound" and run.config.faults.own_checkpoints is not None:
        raise UnsupportedRequestError(
            "mode: must be 'mixing_power' for a run in which peers restarted from "
            "their own checkpoints, got 'norm_bound'; no bound follows what was in them"
        )
    return RoundsOfFaults(draws, 0).weights


def _exact(replay: Replay, chosen: Chosen, every: int, vectors: bool) -> InfluenceTrace:
    recursion = trainer_round(replay, chosen)

    def changes() -> Iterator[tuple[PeerState, Tensor]]:
        change = recursion.start(replay.initial)
        for before, after in pairwise(_from(replay, replay.initial, replay.rounds)):
            change = recursion.forward(before.round, before, after, change)
            yield after, change.params

    return replay.trace(chosen, "exact", changes(), every=every, vectors=vectors)


def _from(replay: Replay, start: PeerState, rounds: int) -> Iterator[PeerState]:
    yield start
    yield from replay.states(start, rounds)


def best_influence(run: TrainedRun, source: int) -> InfluenceTrace:
    """Return the most exact trace of a peer's influence that is worth its time.

    What the run's folder keeps; else the derivative where a replay takes a second or
    two at most (counted in multiplications, never by a clock) and can be made; else
    what was recorded: the norm bound where it says something, else the mixing power.
    Where peers lie or do not average linearly, the weights say little: there it is the
    difference to training without the peer, unless that takes more than some seconds.

    Args:
        run: The trained run.
        source: The peer.

    Returns:
        The trace of all rounds; its ``mode`` says which it is.
    """
    kept = kept_influence(run, source)
    if kept is not None:
        return kept
    if run.record is None:
        return next(by_mixing(run, [source], run.config.rounds))
    if mode := replayed_mode(run):
        try:
            return track_influence(run, source, mode)
        except (MissingRecordError, UnsupportedModelError, ResourceError) as error:
            _LOG.debug("no %s influence: %s", mode, error)
        except (ReplayDivergedError, NumericalError) as error:
            _LOG.warning("no %s influence: %s", mode, error)
    try:
        mixing = mixing_of(run)
    except UnsupportedRequestError:
        return next(by_mixing(run, [source], run.record.rounds))
    return best_trace(run.record, run.topology, source, mixing=mixing)


def replayed_mode(run: TrainedRun, sources: int = 1) -> InfluenceMode | None:
    """Return which replay is made unasked for so many peers; none runs Flower."""
    if not undifferentiable(run):
        return "exact" if influence_is_cheap(run, sources) else None
    found, trainer = gaps(run.config), run.config.trainer
    if "steps" in found or method_of(trainer, "backend") or run.data.n == 1:
        return None
    linear = "trainer" not in found or derivative_of(trainer) is not None
    needed = "lies" in found or not linear
    return "leave_out" if needed and sources * _work(run) <= _MEASURABLE else None


def influence_is_cheap(run: TrainedRun, sources: int = 1) -> bool:
    """Return whether exact traces of so many peers take a second or two at most.

    Args:
        run: The trained run.
        sources: How many traces.

    Returns:
        By multiplications, never by a clock; False without a record.
    """
    linear = run.model.convex and run.model.structure is not None
    return sources * _work(run) * (1 if linear else _AUTOGRAD) <= _AFFORDABLE


def _work(run: TrainedRun) -> float:
    """Return per-sample gradients times parameters; inf where there is no replay."""
    if run.record is None:
        return math.inf
    return run.record.rounds * samples_per_round(run.data, run.config) * run.model.size


@dataclass(frozen=True, kw_only=True, eq=False)
class SourceInfluence:
    r"""What every peer's data contributed to one number about one peer's model.

    Attributes:
        peer: Whose model.
        direction: v, shape ``(P,)`` float64.
        values: :math:`\langle v, \partial x_{peer} / \partial \omega_u \rangle` for
            every peer u, shape ``(N,)`` float64.
        functional: What v is: ``movement``, ``test_loss`` or ``given``.
    """

    peer: int
    direction: NDArray[np.float64]
    values: NDArray[np.float64]
    functional: str


def who_influenced(
    run: TrainedRun,
    peer: int,
    direction: Tensor | Literal["movement", "test_loss"] = "movement",
) -> SourceInfluence:
    r"""Return whose data made one peer's model what it is: all sources at once.

    The adjoint of ``track_influence``: one replay, then one pass backwards, whatever
    the number of peers. The value of source u is the derivative in the weight of all
    of u's data of the number :math:`\langle v, x_{peer} \rangle`.

    Args:
        run: The trained run; its record must hold ``initial_state``.
        peer: Whose model.
        direction: v. ``movement``: the unit vector from the peer's initial to its final
            parameters, so that a value is the part of the distance covered which u's
            data are due, to first order. ``test_loss``: the gradient of the mean test
            loss (data term) at the peer's model, so that a **negative** value is help.
            Or any vector of shape ``(P,)``.

    Returns:
        One value per source.

    Raises:
        MissingRecordError: If training kept no initial state.
        UnsupportedRequestError: If the iteration has no known derivative.
        ReplayDivergedError: If the replay does not end in the run's state.

    Example:
        >>> from dfl_unlearn import PeerData, SimulationConfig, simulate
        >>> data = PeerData.load("gaussian-classes", peers=4, seed=0)
        >>> run = simulate("path", data, "logistic", SimulationConfig(rounds=2))
        >>> who_influenced(run, 0).values[3].item()  # three hops away: too far
        0.0
    """
    validate.of_type(TrainedRun, run=run)
    run.data.check_peer(peer)
    refuse_undifferentiable(run)
    replay = Replay(run)
    with limited_threads(run.config.threads):
        # States every so often, and between two of them once more: memory of two
        # times the square root of the rounds.
        span = max(1, math.isqrt(replay.rounds))
        marks = [replay.initial]
        for state in replay.states(replay.initial, replay.rounds):
            if state.round % span == 0 or state.round == replay.rounds:
                marks.append(state)
        replay.check_end(marks[-1])
        v, functional = _functional(run, peer, direction, marks[-1])
        recursion = trainer_round(replay, None)
        if isinstance(recursion, Reversible):
            credit = _backwards(replay, recursion, marks, peer, v)
        else:
            credit = _one_by_one(replay, peer, v)
    return SourceInfluence(
        peer=peer, direction=v.numpy(), values=credit, functional=functional
    )


def _backwards(
    replay: Replay, recursion: Reversible, marks: list[PeerState], peer: int, v: Tensor
) -> NDArray[np.float64]:
    """Return every source's value by one pass from the last state to the first."""
    change = recursion.start(replay.initial)
    change.params[peer] = v
    credit = np.zeros(replay.run.data.n)
    for begin, end in reversed(list(pairwise(marks))):
        states = list(_from(replay, begin, end.round - begin.round))
        for before, after in reversed(list(pairwise(states))):
            change = recursion.backward(before.round, before, after, change, credit)
    recursion.finish(replay.initial, change, credit)
    return credit


def _one_by_one(replay: Replay, peer: int, v: Tensor) -> NDArray[np.float64]:
    """Return every source's value by a replay for each."""
    credit = np.zeros(replay.run.data.n)
    for source in replay.run.topology.members.tolist():
        trace = _exact(replay, Chosen(replay.run, source), replay.rounds, True)
        assert trace.vectors is not None
        credit[source] = trace.vectors[-1, peer] @ v.numpy()
    return credit


def _functional(
    run: TrainedRun,
    peer: int,
    direction: Tensor | Literal["movement", "test_loss"],
    final: PeerState,
) -> tuple[Tensor, str]:
    """Return v as float64 and its name."""
    if isinstance(direction, Tensor):
        if tuple(direction.shape) != (run.model.size,):
            raise InvalidArgumentError(
                f"direction: must have shape ({run.model.size},), got "
                f"{tuple(direction.shape)}; give one number per parameter"
            )
        return direction.detach().double().clone(), "given"
    validate.one_of(("movement", "test_loss"), direction=direction)
    row = final.params[peer].double()
    if direction == "movement":
        assert run.record is not None
        assert run.record.initial is not None
        moved = row - run.record.initial[peer].double()
        return moved / moved.norm().clamp_min(1e-300), "movement"
    if len(run.data.test) == 0:
        raise InvalidArgumentError(
            "direction: must be 'movement' or a vector for data without test rows, "
            "got 'test_loss'; give test rows to PeerData"
        )
    leaf = row.requires_grad_()
    loss = run.model.sample_losses(leaf, run.data.test).mean()
    (gradient,) = torch.autograd.grad(loss, leaf)
    return gradient, "test_loss"


def leave_out(
    run: TrainedRun, request: ForgetRequest, *, execution: ExecutionConfig | None = None
) -> TrainedRun:
    """Train the network again without what a request names, all seeds the same.

    What ``track_influence`` gives to first order, in full: the counterfactual.

    Args:
        run: The trained run.
        request: What was never there; its ``normalization`` says what a mean over the
            rest is. A peer that leaves with it was never in the network.
        execution: What changes speed and display only.

    Returns:
        The counterfactual run, without a folder.
    """
    validate.of_type(TrainedRun, run=run)
    validate.of_type(ForgetRequest, request=request)
    request = run.resolved(request)
    closed = run.replaced(topology=run.network_after(request))
    return retrain(closed, run.data.without(request), execution=execution)
