"""A finished training run: everything a protocol may look at, in memory and on disk."""

import hashlib
import html
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._base import validate
from dfl_unlearn._base.arrays import raw_bytes
from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.accounting.ledger import PrivacyLedger
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.backend import EngineSetup
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.events.planner import Sent, periods
from dfl_unlearn.engine.events.traffic import Traffic, traffic
from dfl_unlearn.engine.failures.draws import FaultDraws
from dfl_unlearn.engine.folder.personal import Personal
from dfl_unlearn.engine.folder.refusals import Refusals
from dfl_unlearn.engine.given import labelled_for, matched, network_after
from dfl_unlearn.engine.kernels.choice import with_kernel
from dfl_unlearn.engine.messages.faulty_transport import FaultyTransport
from dfl_unlearn.engine.messages.transport import Guard, Transport
from dfl_unlearn.engine.run_text import history_line, run_facts
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.engine.trainers.contract import mixing_networks
from dfl_unlearn.engine.trainers.least_squares import for_model
from dfl_unlearn.engine.trainers.theory import trust_in_liars
from dfl_unlearn.errors import (
    InvalidArgumentError,
    NumericalError,
    UnsupportedRequestError,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.given import as_model
from dfl_unlearn.record.plan import RecordPlan
from dfl_unlearn.record.training import TrainingRecord
from dfl_unlearn.rng import RngTree
from dfl_unlearn.store.inputs import read_arrays
from dfl_unlearn.topology.graph import Topology, TopologySchedule


@dataclass(frozen=True, kw_only=True)
class History:
    """Figures taken while training, at the evaluated rounds only.

    From the round in which a peer has left, its column holds the mean of the others.

    Attributes:
        rounds: Rounds completed, shape ``(E,)``.
        loss: Batch loss of every peer's last round, shape ``(E, N)``.
        accuracy: Test accuracy (a fraction; for regression minus the mean squared
            error) of every peer, shape ``(E, N)``. In large networks it rests on a
            sample, which ``print(run)`` names; see ``SimulationConfig.evaluate_rows``.
        consensus: Mean squared distance to the average, shape ``(E,)``.
        seconds: Elapsed training time, shape ``(E,)``; not part of the digest.
        simulated_seconds: When the last peer was done, on the clock of
            ``engine.messages.clock``, shape ``(E,)``; not part of the digest. None in
            runs made before there was one.
    """

    rounds: NDArray[np.int64]
    loss: NDArray[np.float64]
    accuracy: NDArray[np.float64]
    consensus: NDArray[np.float64]
    seconds: NDArray[np.float64]
    simulated_seconds: NDArray[np.float64] | None = None

    def __repr__(self) -> str:
        """Return the first and the last figures, means over peers, in one line."""
        return history_line(self)


@dataclass(frozen=True, kw_only=True)
class CarriedOut:
    """A forget request that a state already carries.

    Attributes:
        request_id: Its id.
        round: The state's round when it was asked.
        rows: Owner -> number of rows that went.
        pending: Peer that left before it took the corrected model -> norm of the
            influence that it left with, None where that is not known.
        attempt: Key of the attempt that carried it out; "" where it had none.
    """

    request_id: str
    round: int
    rows: Mapping[int, int]
    pending: Mapping[int, float | None] = field(default_factory=dict)
    attempt: str = ""


@dataclass(frozen=True, kw_only=True)
class TrainedRun:
    """A trained network.

    Attributes:
        topology: Who talks to whom.
        data: What each peer holds.
        model: The model, a function of one row of the state.
        config: How it was trained.
        state: Every peer's parameters.
        record: What training wrote down, or None for states made elsewhere.
        history: Figures over the rounds, or None.
        ledger: Privacy spent so far.
        rng: The run's draws.
        digest: SHA-256 of what must be equal in a repeated run.
        folder: Where it is stored, or None.
        info: Kernel, threads, versions and seconds, for readers only.
        carried_out: Requests that this state carries, oldest first.
        guard: Holds messages back, in an attempt whose claim is about all of them.
        ahead: Rounds by which the network's clock is ahead of ``state.round``; steps
            of communication in which nobody trained.
        personal: What peers keep beside the models, by peer and name, as training or
            the last request left it; see ``engine.folder.personal``.
        refusals: Attempts that the rows they were about turned down.
        keyed: Whether every attempt in the run's folder has noise of its own. False for
            runs of version 0.1.0, whose attempts on one request share a noise vector;
            they go on to the numbers that they would have had.
    """

    topology: Topology
    data: PeerData
    model: FlatModel
    config: SimulationConfig
    state: PeerState
    record: TrainingRecord | None
    history: History | None
    ledger: PrivacyLedger
    rng: RngTree
    digest: str
    folder: Path | None = None
    info: Mapping[str, Any] = field(default_factory=dict)
    carried_out: tuple[CarriedOut, ...] = ()
    guard: Guard | None = None
    ahead: int = 0
    personal: Personal = field(default_factory=dict)
    refusals: Refusals = field(default_factory=Refusals, compare=False)
    keyed: bool = True

    @property
    def score(self) -> Literal["accuracy", "mse", "loss"]:
        """What its predictions are judged by; the last is for language models."""
        if self.data.num_classes:
            return "accuracy"
        return "loss" if self.model.reads_texts else "mse"

    @property
    def rising_score(self) -> str:
        """What its history shows over the rounds, in words; higher is better."""
        words = {"mse": "minus mean squared error", "loss": "minus mean loss"}
        return words.get(self.score, "test accuracy")

    @classmethod
    def from_states(
        cls,
        topology: Topology,
        data: PeerData,
        model: FlatModel,
        states: Tensor | str | Path,
        config: SimulationConfig | None = None,
    ) -> "TrainedRun":
        """Bring in models that were trained elsewhere.

        Such a run has no record; protocols that need one say so.

        Args:
            topology: The network.
            data: What each peer holds.
            model: The model.
            states: One row of parameters per peer, shape ``(N, P)``; or a ``.npz`` or
                ``.safetensors`` file with the one array ``params``, or a ``.npy``.
            config: How training would go on; its seed names all further draws.

        Returns:
            The run.

        Raises:
            InvalidArgumentError: If the shape does not fit network and model.
            NumericalError: If a row is not finite.
        """
        config = config if config is not None else SimulationConfig()
        topology, data = matched(topology, data)
        data = labelled_for(model, data)
        model = as_model(model, data)
        config = for_model(config, model)
        if isinstance(states, str | Path):
            states = torch.from_numpy(read_arrays(states, names=("params",))["params"])
        validate.of_type(Tensor, why="or the path of a file", states=states)
        if not states.is_floating_point():
            raise InvalidArgumentError(
                f"states: must be float32 or float64, got {states.dtype}; convert them"
            )
        if tuple(states.shape) != (data.n, model.size) or topology.n != data.n:
            raise InvalidArgumentError(
                f"states: must have shape ({topology.n}, {model.size}) for "
                f"{topology.n} peers, got {tuple(states.shape)} and data for {data.n} "
                "peers; give one row per peer"
            )
        bad = ~states.isfinite().all(dim=1)
        if bool(bad.any()):
            raise NumericalError(
                f"states: must be finite, got peer {int(bad.nonzero()[0])} that is not"
            )
        state = PeerState(params=states.detach().to(config.torch_dtype, copy=True))
        return cls(
            topology=topology,
            data=data,
            model=model,
            config=config,
            state=state,
            record=None,
            history=None,
            ledger=PrivacyLedger(config.privacy_budget),
            rng=RngTree(config.seed),
            digest=state_digest(state),
        )

    def own_scores(self) -> NDArray[np.float64]:
        """Return how well each peer's model does on that peer's own test rows.

        Returns:
            Accuracies, or minus mean squared errors of a regression, shape ``(N,)``.
        """
        from dfl_unlearn.engine.rounds.history import own_scores

        return own_scores(self.model, self.state.params, self.data)

    def replaced(self, **changes: Any) -> "TrainedRun":
        """Return a copy with other fields.

        A copy with another state no longer has the record, the history and the digest
        of the training that made the old one.
        """
        if "state" in changes:
            changes = {"record": None, "history": None, "folder": None, **changes}
            changes.setdefault("digest", state_digest(changes["state"]))
        return replace(self, **changes)

    def resolved(self, request: ForgetRequest) -> ForgetRequest:
        """Return a request with its owners looked up by name, and its rows filled.

        Args:
            request: What to forget; peers may be named as the network names them.

        Returns:
            The request as protocols take it; see ``ForgetRequest.resolve``.
        """
        return request.numbered(self.topology.labels).resolve(self.data)

    def network_after(self, request: ForgetRequest) -> Topology:
        """Return the network that a request leaves; the run's unless its peer leaves.

        Args:
            request: What to forget; nothing is carried out.

        Raises:
            DisconnectedGraphError: If it would fall into parts, which are named.
            UnsupportedRequestError: If the peer is to leave a network with faults or a
                schedule.
        """
        return network_after(self.topology, self.config, request)

    def conditions(
        self, request: ForgetRequest, *, start: bool = True, steps: bool = True
    ) -> tuple[Assumption, ...]:
        """Return what every claim on some rows rests on, whatever the protocol.

        Args:
            request: The resolved request.
            start: Whether the claim rests on where training began. One that compares
                with the one minimum of a convex objective does not.
            steps: Whether it rests on the gradients of single steps. Training again
                does not, nor does noise that covers any clipped gradient.

        Returns:
            What the features, their scale, the model's constants and the number of
            classes were made from, where that may be the rows; and whether an attempt
            on them was refused before.
        """
        data, model, gone = self.data, self.model, request.mask(self.data)
        of_model = model.condition if start else model.lasting_condition
        of_steps = model.step_condition if steps else None
        known = (data.extractor, data.condition, of_model, of_steps, self.config.chosen)
        return (
            *(each for each in known if each is not None),
            *(self.config.trusted if start else ()),
            *trust_in_liars(self.config, self.topology.left),
            *data.classes_counted(gone),
            *self.refusals.conditions(np.flatnonzero(gone)),
        )

    @property
    def untrained_model(self) -> FlatModel:
        """The model, with a start that is not the result of the run's training.

        Where states were brought in, the module's own weights may be that result, and
        are left out.
        """
        trained_here = "arithmetic" in self.info  # requests and folders hand it on
        return self.model if trained_here else self.model.starting_from(None)

    @property
    def averages_by_weights(self) -> bool:
        """Whether gossip is the product with W, for whole models."""
        return self.model.mix_block is None and not self.config.local_layers

    @property
    def network_round(self) -> int:
        """The network's clock: training round t is in round t + ``ahead`` of it."""
        return self.state.round + self.ahead

    @property
    def schedule(self) -> TopologySchedule:
        """The network of every round when nothing fails."""
        schedule = self.config.schedule
        return self.topology if schedule is None else schedule

    def faults(self) -> FaultDraws | None:
        """Return what goes wrong in every round of the network; None if nothing does.

        Equal for every run with the same seed, plan and network.
        """
        if not self.config.faults.unreliable:
            return None
        networks = mixing_networks(self.config.trainer, self.schedule)
        return FaultDraws.of(self.config.faults, networks, self.rng)

    @property
    def setup(self) -> EngineSetup:
        """What a backend needs to train this network from its first round."""
        return EngineSetup(
            schedule=self.schedule,
            data=self.data,
            model=self.model,
            config=self.config,
            rng=self.rng,
        )

    def traffic(self) -> Traffic:
        """Return the messages and bytes that training had sent by each round.

        They are counted from settings and seed, for the network as it is and rounds
        that no request came between. Nothing is sent to a peer that is down. A
        request's own messages are in its cost, those to such peers too.

        Example:
            >>> from dfl_unlearn import PeerData, SimulationConfig, simulate
            >>> data = PeerData.load("gaussian-classes", peers=4, seed=0)
            >>> run = simulate("ring", data, "logistic", SimulationConfig(rounds=3))
            >>> run.traffic().messages.tolist()
            [8, 16, 24]
        """
        return traffic(self.setup, self.state.round)

    def messages(self) -> list[Sent]:
        """Return every message that ``traffic`` counts, for an event-driven trainer.

        Returns:
            Named tuples in the order of the clock, as ``pandas.DataFrame`` takes them.

        Raises:
            UnsupportedRequestError: If the trainer works in common rounds.
        """
        if self.config.trainer.form != "events":
            raise UnsupportedRequestError(
                "trainer: must be event-driven for a list of messages, got "
                f"{type(self.config.trainer).__name__}, which sends on all links in "
                "every round; use traffic()"
            )
        planned = periods(self.setup, self.state.round)
        return [sent for period in planned for sent in period.messages]

    def transport(self) -> Transport:
        """Return a transport over this network with an empty log."""
        draws = self.faults()
        if draws is None:
            return Transport(self.topology, self.requests, guard=self.guard)
        return FaultyTransport(
            self.topology,
            self.requests,
            guard=self.guard,
            draws=draws,
            clock=self.network_round,
            patience=self.config.faults.patience,
        )

    @property
    def requests(self) -> int:
        """Number of forget requests that this state already carries."""
        return int(self.info.get("requests", 0))

    def save(self, path: str | Path) -> "TrainedRun":
        """Write the run into a run folder; see ``engine.folder.stored.save_run``."""
        from dfl_unlearn.engine.folder.stored import save_run

        return save_run(self, path)

    def __str__(self) -> str:
        """Return network, data, model and training in a few lines."""
        facts = run_facts(self)
        width = max(map(len, facts))
        return "\n".join(f"{key:<{width}}  {text}" for key, text in facts.items())

    def __repr__(self) -> str:
        """Return the same in one line."""
        facts = run_facts(self)
        return f"TrainedRun({'; '.join(facts.values())})"

    def _repr_html_(self) -> str:
        """Return the same as a table for notebooks."""
        facts = {**run_facts(self), "digest": self.digest[:16]}
        cells = "".join(
            f"<tr><th>{key}</th><td>{html.escape(text)}</td></tr>"
            for key, text in facts.items()
        )
        return f"<table>{cells}</table>"


def state_digest(state: PeerState) -> str:
    """Return the SHA-256 of a state's parameters alone."""
    return hashlib.sha256(raw_bytes(state.params)).hexdigest()


def load_run(
    path: str | Path, *, data: PeerData | None = None, model: FlatModel | None = None
) -> TrainedRun:
    """Read a finished run from its folder.

    Args:
        path: The run folder.
        data: The peers' data where the run was made from arrays of your own, which
            are never stored.
        model: The model where it is not one of the zoo's.

    Returns:
        The run as it was saved, its ledger bound to the folder.
    """
    from dfl_unlearn.engine.folder.stored import read_run

    return read_run(path, data=data, model=model)


def config_of_more_steps(run: TrainedRun) -> SimulationConfig:
    """Return a run's settings with the kernel that trained it, and without a record."""
    recorded = run.info.get("arithmetic", {}).get("kernel")
    config = with_kernel(run.data, run.model, run.config, recorded)
    return replace(config, record=RecordPlan(parts=frozenset()))
