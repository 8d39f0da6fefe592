"""The events of an experiment: joins, further training and committed requests."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from dfl_unlearn._core.roster import Position
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.joined_peers import (
    Identities,
    check_not_forgotten,
    with_peer_samples,
)
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.preprocessing_assumptions import scaled_like
from dfl_unlearn.engine.callbacks import Callback
from dfl_unlearn.engine.input_reconciliation import (
    bind_to_topology,
    float_labels_to_classes,
    topology_after_request,
)
from dfl_unlearn.engine.sample_privacy import refuse_to_end_privacy
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.experiment.definition import Experiment
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.folder.manifest_entries import JOINS
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import read_manifest
from dfl_unlearn.simulation.join_or_train_further import (
    check_trains_further,
    join_peer,
    topology_after_join,
)
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.small_peer_noise import check_joining_size
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.apply import unlearn
from dfl_unlearn.unlearning.checks import check_before_training
from dfl_unlearn.unlearning.contracts import label_of
from dfl_unlearn.unlearning.requests.arrival import check_round, check_undated
from dfl_unlearn.unlearning.storage.outcomes import commit_outcome
from dfl_unlearn.unlearning.support import support_of


def check_events(
    experiment: Experiment,
    topology: Topology,
    data: PeerData,
    model: FlatModel,
    everyone: PeerData,
) -> tuple[Topology, PeerData]:
    """Reject events that would fail; ``everyone`` includes the peers that join.

    Returns:
        The topology and data after all events.

    Raises:
        DflUnlearnError: The error of the first such event, with its position.
    """
    config = bind_to_topology(experiment.training, topology)
    is_private = config.private is not None
    for k, event in enumerate(experiment.events):
        try:
            if event.train is not None:
                check_trains_further(config)
            elif event.join is not None:
                peer, name = data.n, _name(everyone, data.n)
                topology = topology_after_join(
                    topology, config, event.join or None, name
                )
                samples = everyone.local(Position(peer))
                known = Identities.of(everyone, peer)
                check_not_forgotten(data, known)
                check_joining_size(
                    data, config, size=len(samples), rounds=config.rounds
                )
                data = with_peer_samples(data, samples, topology.labels[-1], known)
            else:
                assert event.forget is not None
                assert event.unlearning is not None
                check_undated([event.forget], "an event")
                request = _named(event.forget, k).resolve(data, topology)
                inputs = event.unlearning, label_of(event.unlearning), topology, model
                check_before_training(config, request, *inputs, data.num_classes)
                if is_private and "samples" in (
                    support_of(event.unlearning).reads or ()
                ):
                    if not event.give_up_privacy:
                        refuse_to_end_privacy(label_of(event.unlearning))
                    is_private = False
                topology = topology_after_request(topology, config, request)
                data = data.without(request)
        except DflUnlearnError as error:
            error.args = (f"events.{k}: {error}",)
            raise
    return topology, data


def check_request_round(experiment: Experiment, request: ForgetRequest) -> None:
    """Reject a round that the experiment's run will not have, or cannot pause in."""
    if request.round is None:
        return
    further = [event.train for event in experiment.events if event.train is not None]
    if len(further) < len(experiment.events):
        check_undated([request], "a run with joins or earlier requests")
    training = experiment.training
    check_round(replace(training, rounds=training.rounds + sum(further)), request)


def apply_events(
    experiment: Experiment,
    run: TrainedRun,
    everyone: Callable[[], PeerData],
    callbacks: Sequence[Callback],
    tell: Callable[[str], None],
) -> TrainedRun:
    """Apply the events that the run's folder does not hold yet."""
    assert run.folder is not None
    done = len(list(steps_taken(read_manifest(RunFolder(run.folder)))))
    for k, event in list(enumerate(experiment.events))[done:]:
        if event.train is not None:
            tell(f"training for {event.train} more rounds")
            execution = experiment.execution
            run = run.train(event.train, execution=execution, callbacks=callbacks)
        elif event.join is not None:
            peer, data = run.data.n, float_labels_to_classes(run.model, everyone())
            run = join_peer(
                run,
                scaled_like(data, run.data).local(Position(peer)),
                neighbors=event.join or None,
                name=_name(data, peer),
                **vars(Identities.of(data, peer)),
            )
            name = run.topology.roster.label(peer)
            tell(f"peer {name} joins after round {run.state.round}")
        else:
            assert event.forget is not None
            assert event.unlearning is not None
            request = _named(event.forget, k)
            name = label_of(event.unlearning)
            tell(f"request {request.request_id}: unlearning with {name}")
            outcome = unlearn(run, request, event.unlearning, folder=run.folder)
            run = commit_outcome(outcome, give_up_privacy=bool(event.give_up_privacy))
    return run


def steps_taken(manifest: Mapping[str, Any]) -> Iterator[str]:
    """Yield the kind of every step that a stored run has begun after its training."""
    yield from ("join" for _ in manifest.get(JOINS, ()))
    yield from ("train" for _ in manifest.get("planned", ())[1:])
    yield from ("forget" for _ in manifest["forgotten"])


def _named(request: ForgetRequest, position: int) -> ForgetRequest:
    return replace(request, request_id=request.request_id or f"event{position}")


def _name(data: PeerData, peer: int) -> str | None:
    return None if data.peer_names is None else data.peer_names[peer]
