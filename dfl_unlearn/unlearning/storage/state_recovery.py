"""Recovery of a run whose state after committed requests was lost.

Training is repeated from a pre-request checkpoint, or from the first round, up to each
request. The request is then replayed with its original keys, and every intermediate
state must match its stored digest. No budget is spent and nothing is sent again: the
same noise produces the same bytes. On another platform, see
``replay_committed_requests``.
"""

import logging
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

from dfl_unlearn._core.files.atomic_write import sync_folder
from dfl_unlearn.data.joined_peers import Identities
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.personal_state import flatten_personal_state, personal_digest
from dfl_unlearn.engine.rounds.evaluation_and_run_digest import history_to_rows
from dfl_unlearn.engine.trained_run import TrainedRun, state_digest
from dfl_unlearn.engine.training.loop import train
from dfl_unlearn.engine.training.resumable_state import TrainingSnapshot
from dfl_unlearn.errors import (
    CorruptStateError,
    DataMismatchError,
    InputFileError,
    ReplayDivergedError,
    ResumeWouldUndoUnlearningError,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.folder.checkpoint import (
    load_latest_checkpoint,
    write_checkpoint,
)
from dfl_unlearn.simulation.folder.commit_request import PERSONAL, SKETCH
from dfl_unlearn.simulation.folder.cross_platform_tolerance import (
    TOLERANCE,
    loss_distance,
)
from dfl_unlearn.simulation.folder.feature_verification import data_before_requests
from dfl_unlearn.simulation.folder.format_version import JOINS, write_manifest
from dfl_unlearn.simulation.folder.joined_peers import initial_peers_data, read_joins
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import read_ledger, request_from_dict
from dfl_unlearn.simulation.folder.topology_and_history import (
    read_round_metrics,
    read_topology,
)
from dfl_unlearn.simulation.resuming import UnfinishedRun, open_for_resuming
from dfl_unlearn.simulation.simulator import resume
from dfl_unlearn.unlearning.storage.replay_committed_requests import (
    check_not_erased,
    check_samples_kept,
    replay_request,
)

_log = logging.getLogger(__name__)


def resume_and_replay_requests(
    path: str | Path,
    *,
    rounds: int | None = None,
    data: PeerData | None = None,
    model: FlatModel | None = None,
    execution: ExecutionConfig | None = None,
) -> TrainedRun:
    """Resume a run, replaying its committed requests if necessary.

    Also restores a finished run whose final state is lost or damaged.
    """
    given: dict[str, Any] = {"data": data, "model": model}
    folder = RunFolder(path)
    with folder.locked():
        try:
            known = open_for_resuming(folder, **given)
        except (CorruptStateError, InputFileError) as error:
            check_not_erased(folder, error)
            if not folder.is_done:
                raise
            os.unlink(folder.path("done.json"))
            sync_folder(folder.root)
            known = open_for_resuming(folder, **given)
        if isinstance(known, UnfinishedRun) and known.requests:
            try:
                lost = load_latest_checkpoint(folder, known.identity) is None
            except ResumeWouldUndoUnlearningError:
                lost = True
            if lost:
                check_not_erased(folder)
                check_samples_kept(folder, known.manifest)
                _rebuild_checkpoint(known, execution or ExecutionConfig(progress=True))
    return resume(folder.root, rounds=rounds, execution=execution, **given)


def _rebuild_checkpoint(lost: UnfinishedRun, execution: ExecutionConfig) -> None:
    """Write a checkpoint of the state after the last committed request."""
    manifest, folder = lost.manifest, lost.folder
    requests = [request_from_dict(past) for past in manifest["forgotten"]]
    joins, data = (
        read_joins(folder, manifest),
        data_before_requests(lost.data, requests),
    )
    begun = {**manifest, "forgotten": [], JOINS: []}
    before = replace(
        lost,
        topology=read_topology(folder, begun),
        data=initial_peers_data(manifest, data),
        manifest=begun,
    )
    known = replace(before.identity, data=before.data.fingerprint())
    try:
        start = None if joins else load_latest_checkpoint(folder, known)
    except DataMismatchError:
        if lost.bitwise:
            raise
        start = None  # it has the fingerprint of another platform's features
    history = read_round_metrics(folder, lost.config, data.n if joins else 0)
    committed = manifest["committed"]
    first = joins[0].round if joins and not joins[0].requests else committed[0]["round"]
    run = _train_until(before, None, start, max(first, 1), execution)
    losses = [loss_distance(run.history, history)]

    def advanced(run: TrainedRun, done: int) -> TrainedRun:
        if run.state.round < done:
            run = _train_until(before, run, None, done, execution)
            losses.append(loss_distance(run.history, history))
        return run

    for k in range(len(requests) + 1):
        for join in (join for join in joins if join.requests == k):
            run = advanced(run, join.round).join(
                data.local(join.peer),
                None if join.before.server else join.neighbors,
                name=lost.topology.labels[join.peer],
                ids=Identities.of(data, join.peer).ids,
            )
        if k < len(requests):
            run = advanced(run, int(committed[k]["round"]))
            run = replay_request(run, folder.root, requests[k].request_id).as_run()
            replayed = state_digest(run.state)
    last = manifest["committed"][-1]
    if replayed != last["state"]:
        if not folder.path(f"{last['at']}/{SKETCH}").is_file():
            _check_losses(folder, max(filter(None, losses), default=0.0))
        lost = lost.continued_here()
        if manifest.get("personal") and run.personal:  # it is tied to the state's bits
            folder.write_tensors(PERSONAL, flatten_personal_state(run.personal))
            digest = personal_digest(run.personal)
            write_manifest(folder, {**lost.manifest, "personal": digest})
    rows = [] if history is None else history_to_rows(history)
    write_checkpoint(
        folder,
        TrainingSnapshot(
            state=run.state,
            recorded=None,
            rows=tuple(row for row in rows if row[0] <= run.state.round),
        ),
        lost.identity,
        ledger=read_ledger(folder, manifest, lost.config).head,
        keep=2,
    )


def _check_losses(folder: RunFolder, distance: float) -> None:
    """Verify a replay by its losses, for lack of a sketch of the committed state."""
    if distance > TOLERANCE:
        raise ReplayDivergedError(
            f"replay: the losses of training must be within {TOLERANCE:g} of those in "
            f"{folder.root}/results.jsonl, relative to their norm, got {distance:.3g}; "
            "use the data, versions and processor type that trained it"
        )
    _log.warning(
        "%s has no sketch of its committed state, so only the ledger and the losses of "
        "training verify the restored one",
        folder.root,
    )


def _train_until(
    before: UnfinishedRun,
    run: TrainedRun | None,
    start: TrainingSnapshot | None,
    rounds: int,
    execution: ExecutionConfig,
) -> TrainedRun:
    """Train in memory up to the next event, from ``run``, ``start`` or scratch."""
    config = replace(before.config, rounds=rounds)
    plan = replace(before.training_plan(execution), config=config)
    if run is not None:
        plan = replace(plan, topology=run.topology, data=run.data, joins=run.joins)
        start = TrainingSnapshot(state=run.state, recorded=None)
    trained = train(plan, label="replaying", start=start, keeps_record=run is None)
    if run is None:
        return trained
    info = {**trained.info, "requests": run.requests}
    return replace(
        trained, info=info, carried_out=run.carried_out, personal=run.personal
    )
