"""``simulate`` and ``resume``: check what was given, then train."""

from collections.abc import Sequence
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any

import networkx as nx
from numpy.typing import NDArray
from torch import nn

from dfl_unlearn._base import validate
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.callbacks import Callback, notify
from dfl_unlearn.engine.config import ExecutionConfig, SimulationConfig
from dfl_unlearn.engine.device import check_device
from dfl_unlearn.engine.events.checks import check_events
from dfl_unlearn.engine.failures.lies import Forgery
from dfl_unlearn.engine.failures.masses import warn_of_light_peers
from dfl_unlearn.engine.failures.rounds import check_network
from dfl_unlearn.engine.given import check_schedule, labelled_for, matched, on_network
from dfl_unlearn.engine.kernels.choice import with_kernel
from dfl_unlearn.engine.rounds.history import peer_scores, versions
from dfl_unlearn.engine.rounds.shard import local_parts
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.trainers.contract import method_of
from dfl_unlearn.engine.trainers.d_sgd import DSgd
from dfl_unlearn.engine.trainers.least_squares import for_model
from dfl_unlearn.engine.trainers.push_sum import PushSum
from dfl_unlearn.engine.training.defaults import converging
from dfl_unlearn.engine.training.loop import (
    continue_training,
    initial_state,
    kept_open,
    samples_per_round,
    train,
)
from dfl_unlearn.engine.training.memory import retraining_memory, training_memory
from dfl_unlearn.engine.training.private import record_plan
from dfl_unlearn.engine.training.probe import with_fastest_kernel
from dfl_unlearn.engine.training.statistics import check_statistics
from dfl_unlearn.errors import InvalidArgumentError, TopologyError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.given import as_model
from dfl_unlearn.record.plan import RecordPlan
from dfl_unlearn.rng import RngTree
from dfl_unlearn.store.folder import RunFolder
from dfl_unlearn.topology.changing.listed import ListedNetworks
from dfl_unlearn.topology.given import as_topology
from dfl_unlearn.topology.graph import Topology

__all__ = [
    "continue_training",
    "initial_state",
    "kept_open",
    "peer_scores",
    "resume",
    "retrain",
    "samples_per_round",
    "simulate",
    "versions",
]


def simulate(
    topology: Topology | nx.Graph | NDArray[Any] | str | PathLike[str],
    data: PeerData,
    model: FlatModel | nn.Module | str,
    config: SimulationConfig | None = None,
    *,
    execution: ExecutionConfig | None = None,
    callbacks: Sequence[Callback] = (),
    folder: str | Path | None = None,
    rounds: int | None = None,
    seed: int | None = None,
) -> TrainedRun:
    """Train every peer of a network by gossip.

    Args:
        topology: The network; a registered name, built with one peer per part of
            ``data``; a NetworkX graph; an adjacency matrix; or the path of a graph
            file. Peer i has the i-th part of the data, or the part of its name.
        data: What each peer holds.
        model: The model; a registered name, built for the data's shape; or a module of
            torch, whose loss follows from the labels: see ``models.given.as_model``.
        config: Everything that changes results. None chooses rounds and rates that
            converge for this kind of model: see ``converging``.
        execution: What changes speed and display only. Without it and without a
            ``config``, long training tells on standard error how far it is.
        callbacks: Hooks after a round; see ``engine.callbacks``.
        folder: An empty run folder to keep the run in, or None. From before the first
            round on it can be continued by ``resume``.
        rounds: Gossip rounds, instead of a ``config``.
        seed: Seed of every draw, instead of a ``config``; None is 0.

    Returns:
        The trained run. Equal arguments give equal bits.

    Raises:
        TopologyError: If the network and the data have different numbers of peers.
        InvalidArgumentError: If a schedule has another number of peers, or ``rounds``
            or ``seed`` stands beside a ``config``.
        NumericalError: If training diverges; names peer and round.
        ResourceError: If the run would not fit into memory.

    Example:
        >>> from dfl_unlearn import PeerData, SimulationConfig, simulate
        >>> data = PeerData.load("gaussian-classes", peers=4, seed=0)
        >>> run = simulate("ring", data, "logistic", SimulationConfig(rounds=5))
        >>> tuple(run.state.params.shape)
        (4, 33)
    """
    if execution is None:
        execution = ExecutionConfig(progress=config is None)
    validate.of_type(
        PeerData,
        why="e.g. PeerData.load('digits', peers=8), or PeerData.from_datasets([...])",
        data=data,
    )
    if isinstance(config, type):
        config = config()
    if isinstance(execution, type):
        execution = execution()
    if config is not None:
        validate.of_type(SimulationConfig, config=config)
        for name, value in (("rounds", rounds), ("seed", seed)):
            if value is not None:
                raise InvalidArgumentError(
                    f"{name}: must be left out beside a config, got "
                    f"{validate.show(value)}; put it into SimulationConfig({name}=...)"
                )
    validate.of_type(ExecutionConfig, execution=execution)
    topology, data = matched(as_topology(topology, n=data.n), data)
    data = labelled_for(model, data)
    model = as_model(model, data)
    if config is None:
        config = converging(
            data, model, rounds=rounds, seed=0 if seed is None else seed
        )
        if topology.stochastic == "column" and config.trainer == DSgd():
            config = replace(config, trainer=PushSum())
    config = on_network(for_model(config, model), topology)
    check_start(topology, data, model, config, execution, stored=folder is not None)
    if folder is not None:
        from dfl_unlearn.engine.folder.stored import check_storable, open_folder

        check_storable(config, folder)
    warn_of_light_peers(config, config.schedule or topology)
    config, best = with_fastest_kernel(data, model, config), None
    if config.patience is not None:
        from dfl_unlearn.engine.training.early import best_rounds

        config, best = best_rounds(topology, data, model, config, execution, callbacks)
    if folder is None:
        run = train(
            topology,
            data,
            model,
            config,
            execution,
            callbacks,
            RngTree(config.seed),
            label="training",
            start=best,
        )
    else:
        from dfl_unlearn.engine.training.resuming import begin, go_on

        kept = open_folder(folder)
        with kept.locked():
            begun = begin(kept, topology, data, model, config)
            run = go_on(begun, execution, callbacks, fresh=True, start=best)
    notify(callbacks, "on_end", run)
    return run


def resume(
    folder: str | Path,
    *,
    rounds: int | None = None,
    config: SimulationConfig | None = None,
    data: PeerData | None = None,
    model: FlatModel | nn.Module | None = None,
    execution: ExecutionConfig | None = None,
    callbacks: Sequence[Callback] = (),
    **options: Any,
) -> TrainedRun:
    """Resume a run that was interrupted, or train a finished one further.

    The result has the digest of a run that was never interrupted, however often it was
    and with whatever engine each part ran: states come from the newest checkpoint that
    verifies, draws from their keys. A run with more rounds has the digest of one that
    had them from the start where no privacy was charged (its ledger has one charge for
    each part) and no request was committed in between.

    Args:
        folder: The run folder.
        rounds: Rounds in all; not below what was planned. None finishes what was.
        config: Compared with the run's own settings; only ``rounds`` may be larger.
        data: The peers' data where the run was made from arrays of your own.
        model: The model where it is not one of the zoo's.
        execution: What changes speed and display only.
        callbacks: Hooks after a round; see ``engine.callbacks``.
        **options: Fields of ``ExecutionConfig``, instead of ``execution``.

    Returns:
        The finished run; unchanged where there was nothing to do.

    Raises:
        InvalidArgumentError: If ``execution`` is given and fields of it as well.

    Example:
        >>> import tempfile
        >>> from dfl_unlearn import PeerData, SimulationConfig, resume, simulate
        >>> data = PeerData.load("gaussian-classes", peers=4, seed=0)
        >>> place = tempfile.mkdtemp() + "/run"
        >>> run = simulate("ring", data, config=SimulationConfig(rounds=5),
        ...                model="logistic", folder=place)
        >>> resume(place, rounds=8).state.round
        8
    """
    from dfl_unlearn.engine.training.resuming import go_on, reopen

    if execution is not None and options:
        raise InvalidArgumentError(
            f"execution: must not be given beside {', '.join(sorted(options))}; put "
            "them into it"
        )
    execution = execution if execution is not None else ExecutionConfig(**options)
    if rounds is not None:
        validate.integer(rounds=rounds, at_least=1, at_most=10_000_000)
    kept = RunFolder(folder)
    with kept.locked():
        run = reopen(kept, rounds=rounds, config=config, data=data, model=model)
        if isinstance(run, TrainedRun):
            return run
        if isinstance(run.config.schedule, ListedNetworks):
            run.config.schedule.check_training(run.config.rounds)
        training_memory(
            run.data,
            run.model,
            run.config,
            execution,
            stored=True,
            topology=run.topology,
        ).check(allow_large=execution.allow_large)
        finished = go_on(run, execution, callbacks)
    notify(callbacks, "on_end", finished)
    return finished


def retrain(
    run: TrainedRun,
    data: PeerData,
    *,
    seed_offset: int = 0,
    execution: ExecutionConfig | None = None,
) -> TrainedRun:
    """Train a run's network again on other data of the same peers.

    Args:
        run: Gives network, model, configuration and seeds.
        data: What is kept; same stored rows, some of them dropped.
        seed_offset: 0 repeats every draw (initial parameters, batch order).
        execution: What changes speed and display only.

    Returns:
        The retrained run, without a folder.
    """
    execution = execution if execution is not None else ExecutionConfig()
    retraining_memory(run, execution).check(allow_large=execution.allow_large)
    config = replace(
        run.config,
        seed=run.config.seed + seed_offset,
        record=RecordPlan(parts=frozenset()),
    )
    rng = run.rng if seed_offset == 0 else RngTree(config.seed)
    used = run.info.get("arithmetic", {})
    return train(
        run.topology,
        data,
        run.model,
        config,
        execution,
        (),
        rng,
        label="retraining",
        arithmetic={"kernel": used["kernel"]} if "kernel" in used else None,
    )


def check_start(
    topology: Topology,
    data: PeerData,
    model: FlatModel,
    config: SimulationConfig,
    execution: ExecutionConfig,
    *,
    stored: bool = True,
) -> None:
    """Refuse what cannot be trained, before anything is computed or written.

    Args:
        topology: The network.
        data: What each peer holds.
        model: The model.
        config: Everything that changes results.
        execution: What changes speed and display only.
        stored: Whether the run is kept in a folder, which takes memory too.

    Raises:
        TopologyError: If the network and the data have different numbers of peers.
        InvalidArgumentError: If a schedule has another number of peers, or settings
            exclude each other.
        ResourceError: If memory or the device is missing.
    """
    if topology.n != data.n:
        raise TopologyError(
            f"topology: must have one peer per part of the data, got {topology.n} "
            f"peers and data for {data.n}; use load_topology(..., n={data.n})"
        )
    config = on_network(for_model(config, model), topology)
    if "curvature" in record_plan(config).parts:
        check_statistics(model, data, config)
    check_schedule(config, topology)
    check_events(config, topology, model)
    check_network(config, topology)
    if config.device != "cpu" and model.cpu_only:
        raise InvalidArgumentError(
            f"device: must be 'cpu' for {model.cpu_only}, got {config.device!r}; leave "
            "it out"
        )
    check_device(config, execution)
    _check_averaging(model, config)
    local_parts(model, config)
    model.check_data(data.store.inputs, data.num_classes)
    if config.kernel != "auto":
        with_kernel(data, model, config)
    training_memory(
        data, model, config, execution, stored=stored, topology=topology
    ).check(allow_large=execution.allow_large)


def _check_averaging(model: FlatModel, config: SimulationConfig) -> None:
    """Refuse what needs W @ rows for a model that is averaged in a way of its own."""
    if model.mix_block is None:
        return
    name = ""
    combines = method_of(config.trainer, "combine")
    if config.private is not None or config.trainer.mixed != ("params",) or combines:
        name = f"trainer={type(config.trainer).__name__}"
    elif any(isinstance(m, Forgery) for m in config.faults.models):
        name = "peers that forge their messages"
    elif config.faults.oldest:
        name = "faults with late messages"
    elif config.device != "cpu":
        name = f"device={config.device!r}"
    if name:
        raise InvalidArgumentError(
            "config: must be for the trainer d-sgd on a CPU, without late messages, "
            f"where the model is averaged in a way of its own, got {name}; change it, "
            "or use a model that is averaged by the mixing matrix alone"
        )
