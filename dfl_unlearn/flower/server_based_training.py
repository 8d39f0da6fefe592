"""Server-based training of the simulator's peers with a Flower strategy.

The strategy is the run's trainer, so any retraining (``retrain``, ``reference=True``)
uses that strategy and never D-SGD. It selects the clients of a round and aggregates;
the simulator's kernels run their local steps in batches.
"""

import copy
import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from typing import Any, ClassVar, NoReturn

import numpy as np
import torch
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg, FedProx, Strategy
from numpy.typing import NDArray
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.backend import InProcessBackend, RoundInfo
from dfl_unlearn.engine.backend_inputs import EngineSetup
from dfl_unlearn.engine.callbacks import Callback
from dfl_unlearn.engine.config import ExecutionConfig, SimulationConfig, foreign
from dfl_unlearn.engine.kernels.interface import Kernel, StepRule
from dfl_unlearn.engine.kernels.proximal import ProximalKernel
from dfl_unlearn.engine.rounds.local_training import LocalData, LocalTraining
from dfl_unlearn.engine.rounds.peer_chunk_executor import (
    ChunkExecutor,
    local_step_state_names,
    torch_optimizer_state_names,
)
from dfl_unlearn.engine.rounds.round_recorder import Recorder
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.interface import Form
from dfl_unlearn.errors import (
    AppError,
    DflUnlearnError,
    InvalidArgumentError,
    MissingInputError,
    UnsupportedRequestError,
)
from dfl_unlearn.flower import client_calls as calls
from dfl_unlearn.flower.array_layout import ArrayLayout
from dfl_unlearn.flower.in_process_grid import LocalGrid
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.simulator import simulate
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.defaults import converging
from dfl_unlearn.topology.generators import topologies

_log = logging.getLogger(__name__)


def serve(
    strategy: Strategy,
    data: PeerData,
    model: FlatModel | nn.Module | str,
    config: SimulationConfig | None = None,
    *,
    execution: ExecutionConfig | None = None,
    callbacks: Sequence[Callback] = (),
) -> TrainedRun:
    """Train with a central server that follows a Flower strategy.

    Clients are stateless between rounds. They report ``num-examples`` and
    ``train_loss``, and add ``mu/2 ||x - x0||^2`` to their objective if they receive
    ``proximal-mu``. Peers without data are not clients.

    Costs count all clients, even with ``fraction_train`` below 1. Faults,
    ``fed-eraser`` and ``fed-recovery`` are not supported. Noise that the strategy draws
    from NumPy or torch is secret unless a seed is stated, but is not recorded in the
    ledger. A loaded run cannot train further; call ``serve`` again.

    Args:
        strategy: A strategy of ``flwr.serverapp.strategy``, or a custom one. Each
            training calls ``configure_train`` and ``aggregate_train`` on a copy of it.
        data: The clients' data.
        model: As in ``simulate``.
        config: Rounds, seed and local steps. The strategy weights the clients; for
            protocols, ``peer_weighting`` is set to ``updates``.
        execution: Only its display settings apply; everything runs in this process.
        callbacks: As in ``simulate``.

    Returns:
        A run on the topology ``server``; every peer holds the server's model.

    Raises:
        InvalidArgumentError: If the configuration names a trainer.

    Example:
        >>> from flwr.serverapp.strategy import FedAvg
        >>> from dfl_unlearn import PeerData, SimulationConfig, serve
        >>> data = PeerData.load("digits", peers=4)
        >>> serve(FedAvg(), data, "logistic", SimulationConfig(rounds=2)).state.round
        2
    """
    config = SimulationConfig() if config is None else config
    validate.of_type(SimulationConfig, config=config)
    if config.trainer != DSgd() and not isinstance(config.trainer, FlowerStrategy):
        raise InvalidArgumentError(
            f"config.trainer: must be left out, got {type(config.trainer).__name__}; "
            "the strategy takes its place"
        )
    rounds = config.stated.get("rounds") or converging(data, model).rounds
    trainer = FlowerStrategy.of(strategy, rounds)
    config = replace(config, rounds=rounds, trainer=trainer, peer_weighting="updates")
    return simulate(
        topologies.built_in_name("server"),
        data,
        model,
        config,
        execution=execution,
        callbacks=callbacks,
    )


@foreign.register("flower-strategy")
@dataclass(frozen=True, kw_only=True)
class FlowerStrategy:
    """A Flower strategy as a trainer. A run folder stores only this description.

    Attributes:
        name: The strategy's class name.
        settings: Its numeric attributes, and a digest of all attributes.
        rounds: The number of rounds it was configured for.
    """

    name: str
    settings: str
    rounds: int

    form: ClassVar[Form] = "atc"
    slots: ClassVar[tuple[str, ...]] = ()
    mixed: ClassVar[tuple[str, ...]] = ("params",)
    _unused: ClassVar[Strategy | None] = None  # set per instance by ``of``

    @classmethod
    def of(cls, strategy: Strategy, rounds: int) -> FlowerStrategy:
        """Return the trainer that follows a copy of a strategy."""
        why = "e.g. FedAdam() of flwr.serverapp.strategy"
        validate.of_type(Strategy, why=why, strategy=strategy)
        name = type(strategy).__name__
        if type(strategy).start is not Strategy.start:
            raise InvalidArgumentError(
                f"strategy: must leave the loop over rounds to Flower, got {name}, "
                "which overrides start; move that work into aggregate_train"
            )
        try:
            unused = copy.deepcopy(strategy)
        except Exception as error:
            raise InvalidArgumentError(
                "strategy: must be copyable for retraining, got "
                f"{calls.summarize_exception(error)}; keep open files and similar "
                "objects outside it"
            ) from error
        made = cls(
            name=name, settings=" ".join(_describe_strategy(strategy)), rounds=rounds
        )
        object.__setattr__(made, "_unused", unused)
        return made

    @classmethod
    def stored(cls, *, name: str, settings: str, rounds: int) -> FlowerStrategy:
        """Return the trainer that a run folder describes; it cannot train."""
        validate.of_type(str, name=name, settings=settings)
        validate.integer(rounds=rounds, at_least=1)
        return cls(
            name=validate.strip_control_chars(name), settings=settings, rounds=rounds
        )

    @property
    def goes_on(self) -> bool:
        """Whether training can resume from the model alone, as for plain averaging."""
        return type(self._unused) in (FedAvg, FedProx)

    @property
    def trusted(self) -> Assumption:
        """The assumption that a retraining guarantee depends on."""
        return Assumption(
            name="strategy of the server",
            value=self.name,
            source="assumed",
            state="unknown",
            note="it had no information about the data when it was passed to serve, "
            "and its copies share no state",
        )

    def check(self, config: SimulationConfig) -> None:
        """Reject gossip-only settings, and additional rounds of a stored run."""
        for applies, got in (
            (config.faults, "faults"),
            (config.schedule is not None, "a schedule"),
            (config.local_layers, "local_layers"),
            (not config.common_init, "common_init=False"),
            (config.device != "cpu", f"device={config.device!r}"),
        ):
            if applies:
                raise InvalidArgumentError(
                    f"config: must be for one model at a reliable server on a CPU, got "
                    f"{got}; leave that out, or use simulate"
                )
        if config.rounds > self.rounds:
            self._require_strategy()

    def backend(self) -> _StrategyBackend:
        """Return a server with a fresh copy of the strategy."""
        return _StrategyBackend(
            copy.deepcopy(self._require_strategy()), goes_on=self.goes_on
        )

    def _require_strategy(self) -> Strategy:
        if self._unused is None:
            raise MissingInputError(
                f"run: must have its strategy to train, got the name {self.name} from "
                "a folder; recreate the run with serve(strategy, run.data, "
                "run.model, run.config)"
            )
        return self._unused

    def _raise_requires_gossip(self, *given: Any, **named: Any) -> NoReturn:
        raise UnsupportedRequestError(
            f"run: must be trained by gossip for this, got a server with {self.name}; "
            "use simulate('server', ...) with peer_weighting='updates'"
        )

    start = before = after = _raise_requires_gossip


def _describe_strategy(strategy: Strategy) -> Iterator[str]:
    """Yield ``key=value`` of a strategy and of those that it wraps."""
    for key, value in sorted(vars(strategy).items()):
        if isinstance(value, Strategy):
            yield f"{key}={type(value).__name__}"
            yield from (f"{key}.{word}" for word in _describe_strategy(value))
        elif isinstance(value, int | float):
            yield f"{key}={value}"
    # Only a digest is stored, since strings may be paths or passwords.
    digest = sha256(_repr_without_addresses(vars(strategy)).encode()).hexdigest()
    yield f"digest={digest[:16]}"


def _repr_without_addresses(value: object) -> str:
    """Return a repr without memory addresses; noise keys identify strategies by it."""
    if isinstance(value, np.ndarray | np.generic | Tensor):
        return _repr_without_addresses(value.tolist())
    if isinstance(value, int | float | str | None):
        return repr(value)
    if isinstance(value, partial):
        return _repr_without_addresses([value.func, value.args, value.keywords])
    if isinstance(value, Mapping):
        return _repr_without_addresses(list(value.items()))
    if isinstance(value, set | frozenset):
        return _repr_without_addresses(sorted(map(_repr_without_addresses, value)))
    if isinstance(value, list | tuple):
        return f"[{','.join(map(_repr_without_addresses, value))}]"
    return getattr(value, "__qualname__", type(value).__qualname__)


class _StrategyBackend(InProcessBackend):
    """The ``Backend`` of a strategy."""

    def __init__(self, strategy: Strategy, *, goes_on: bool) -> None:
        self._strategy, self._goes_on = strategy, goes_on
        self._config = ConfigRecord()
        self._served, self._warned = 0, False

    def start(
        self, setup: EngineSetup, state: PeerState, recorder: Recorder | None = None
    ) -> None:
        self._setup, self._state = setup, state
        self.recorder = Recorder(setup, state) if recorder is None else recorder
        rows = state.params[torch.from_numpy(setup.data.retained > 0)]
        self._row = rows[0] + (rows - rows[0]).mean(dim=0)  # exact if rows are equal
        self._clients = _ClientGrid(setup, self._row)

    def advance(self, t: int) -> RoundInfo:
        began, name = time.perf_counter(), type(self._strategy).__name__
        if t != self._served and not self._goes_on:
            raise UnsupportedRequestError(
                f"strategy: must only average to resume from a model, got {name}, "
                "whose internal state is not stored; use retrain, or a protocol with "
                "recovery_rounds=0"
            )
        clients = self._clients
        try:
            arrays = self._run_round(t)
        except DflUnlearnError:
            raise
        except Exception as error:
            raise AppError(
                f"strategy: {name} must complete round {t + 1}, got "
                f"{calls.summarize_exception(error)}; clients send their arrays, "
                "num-examples and train_loss"
            ) from error
        if arrays is not None:
            self._row = clients.row(arrays)
        elif not self._warned:
            self._warned = True
            _log.warning(
                "strategy: %s made no model in round %d; it may need more clients",
                name,
                t + 1,
            )
        self._served = t + 1
        self._state = PeerState(params=self._row.repeat(self._state.n, 1), round=t + 1)
        self.recorder.after(t, clients.loss, clients.norms, self._state.params.clone)
        return RoundInfo(
            round=t + 1,
            loss=clients.loss,
            gradient_norms=clients.norms,
            seconds=time.perf_counter() - began,
        )

    def _run_round(self, t: int) -> ArrayRecord | None:
        """Run round t of the strategy and return the aggregated model."""
        grid, strategy, rng = self._clients, self._strategy, self._setup.rng
        grid.begin(t)
        with (
            grid.host_server(),
            calls.seeded_global_rngs(rng, "server", who="server", round=t + 1),
        ):
            arrays = grid.arrays(self._row)
            sent = strategy.configure_train(t + 1, arrays, self._config, grid)
            return strategy.aggregate_train(t + 1, grid.send_and_receive(sent))[0]

    def gather(self) -> PeerState:
        return self._state


class _ClientGrid(LocalGrid):
    """The peers with data, as the clients of a Flower grid."""

    def __init__(self, setup: EngineSetup, like: Tensor) -> None:
        self._retained = setup.data.retained
        self._holders = np.flatnonzero(self._retained)
        super().__init__(len(self._holders), self._train)
        data = LocalData.of(setup.data, setup.config)
        data = replace(data, scale=np.sign(data.scale))  # the strategy weights
        self._work = _ClientWork(data, setup.model, setup.config, setup.rng)
        self._layout = ArrayLayout.of(self.arrays(like))

    def begin(self, t: int) -> None:
        """Reset the metrics for a round; unselected clients have a NaN loss."""
        self._t = t
        self.loss = np.full(len(self._retained), np.nan)
        self.norms = np.zeros(len(self._retained))

    def arrays(self, row: Tensor) -> ArrayRecord:
        named = self._work.model.named(row)
        return ArrayRecord({name: Array(part.numpy()) for name, part in named.items()})

    def row(self, arrays: ArrayRecord) -> Tensor:
        return torch.from_numpy(self._layout.read(arrays, "the server")[0])

    def _train(self, messages: Sequence[Message]) -> Iterable[Message]:
        """Reply in peer order, so that sums do not depend on the sampling order."""
        asked = {int(self._holders[m.metadata.dst_node_id - 1]): m for m in messages}
        kinds = sorted({m.metadata.message_type for m in messages})
        if kinds != ["train"] or len(asked) < len(messages):
            raise UnsupportedRequestError(
                f"strategy: must send one 'train' per client, got {len(messages)} of "
                f"{validate.safe_repr(kinds)} for {len(asked)}; these clients only "
                "train"
            )
        replies = {}
        for whole in (chunk for unit in self._work.chunks() for chunk in unit):
            if not len(chunk := whole[np.isin(whole, list(asked))]):
                continue
            sent = [asked[peer].content for peer in chunk]
            rows = torch.stack(
                [self.row(calls.extract_model_record(s, "the server")[1]) for s in sent]
            )
            told = self._work.train_with_fresh_optimizer(
                self._t, chunk, rows, [*map(_proximal_mu, sent)]
            )
            self.loss[chunk], self.norms[chunk] = told
            for peer, row in zip(chunk, rows, strict=True):
                replies[peer] = Message(self._reply(peer, row), reply_to=asked[peer])
        return [replies[peer] for peer in sorted(replies)]

    def _reply(self, peer: int, row: Tensor) -> RecordDict:
        loss = 0.0 if np.isnan(self.loss[peer]) else float(self.loss[peer])
        told = MetricRecord(
            {calls.EXAMPLES: int(self._retained[peer]), "train_loss": loss}
        )
        return RecordDict({"arrays": self.arrays(row), "metrics": told})


def _proximal_mu(content: RecordDict) -> float:
    """Return the proximal weight of a message; reject any other setting."""
    told: dict[str, Any] = {
        key: value
        for each in content.config_records.values()
        for key, value in each.items()
    }
    if unknown := sorted(set(told) - {"server-round", "proximal-mu"}):
        raise UnsupportedRequestError(
            "strategy: must send clients only server-round and proximal-mu, got "
            f"{validate.safe_repr(unknown)}, which they would ignore; set their steps "
            "with config.local"
        )
    mu = told.get("proximal-mu", 0.0)
    validate.number(proximal_mu=mu, at_least=0)
    return float(mu)


class _ClientWork(LocalTraining):
    """Local steps with fresh optimizer state and an optional proximal term."""

    def _build_kernel(
        self, data: LocalData, model: FlatModel, rule: StepRule
    ) -> Kernel:
        self._proximal = ProximalKernel(
            super()._build_kernel(data, model, rule), rule.statistics
        )
        return self._proximal

    def train_with_fresh_optimizer(
        self, t: int, peers: NDArray[np.int64], params: Tensor, mu: Sequence[float]
    ) -> tuple[Any, Any]:
        """Take a chunk's steps in place, and return its losses and norms."""
        local = self.config.local
        if any(mu) and not local.known:
            raise UnsupportedRequestError(
                f"strategy: must not send proximal-mu to AppSteps, got {max(mu):g}; "
                "use FedAvg, and put it into AppSteps(config=...)"
            )
        self._proximal.anchor(params, mu)
        single = torch_optimizer_state_names(local)
        slots = {
            name: torch.zeros_like(params[:, :1] if single.get(name) else params)
            for name in local_step_state_names(local)
        }
        told = ChunkExecutor(self, peers).steps(t, params, slots)
        return told.loss, told.norms
