"""Bitwise recovery of a run whose state after committed requests was lost.

Training is repeated from a pre-request checkpoint, or from the first round, up to each
request. The request is then replayed with its original keys, and every intermediate
state must match its stored digest. No budget is spent and nothing is sent again: the
same noise produces the same bytes.
"""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dfl_unlearn._core.files.atomic_write import sync_folder
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.rounds.evaluation_history import history_to_rows
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.engine.training.loop import train
from dfl_unlearn.engine.training.resumable_state import TrainingSnapshot
from dfl_unlearn.errors import (
    CorruptStateError,
    InputFileError,
    ResumeWouldUndoUnlearningError,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.folder.checkpoint import (
    load_latest_checkpoint,
    write_checkpoint,
)
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import read_ledger, request_from_dict
from dfl_unlearn.simulation.folder.topology_and_history import (
    read_round_metrics,
    read_topology,
)
from dfl_unlearn.simulation.resuming import UnfinishedRun, open_for_resuming
from dfl_unlearn.simulation.simulator import resume
from dfl_unlearn.unlearning.storage.replay import replay_request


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
        except (CorruptStateError, InputFileError):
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
                _rebuild_checkpoint(known, execution or ExecutionConfig())
    return resume(folder.root, rounds=rounds, execution=execution, **given)


def _rebuild_checkpoint(lost: UnfinishedRun, execution: ExecutionConfig) -> None:
    """Write a checkpoint of the state after the last committed request."""
    manifest, folder = lost.manifest, lost.folder
    requests = [request_from_dict(past) for past in manifest["forgotten"]]
    begun = {**manifest, "forgotten": []}
    before = replace(
        lost,
        topology=read_topology(folder, begun),
        data=_data_before_requests(lost.data, requests),
        manifest=begun,
    )
    known = replace(before.identity, data=before.data.fingerprint())
    run = _train_until_request(
        before, None, load_latest_checkpoint(folder, known), 0, execution
    )
    for request, entry in zip(requests, manifest["committed"], strict=True):
        if run.state.round < entry["round"]:
            run = _train_until_request(
                before, run, None, int(entry["round"]), execution
            )
        run = replay_request(run, folder.root, request.request_id).as_run()
    history = read_round_metrics(folder, lost.config)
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


def _train_until_request(
    before: UnfinishedRun,
    run: TrainedRun | None,
    start: TrainingSnapshot | None,
    rounds: int,
    execution: ExecutionConfig,
) -> TrainedRun:
    """Train in memory up to the next request, from ``run``, ``start`` or scratch."""
    committed = before.manifest["committed"]
    rounds = rounds or int(committed[0]["round"])
    config = replace(before.config, rounds=rounds)
    plan = replace(before.training_plan(execution), config=config)
    if run is not None:
        plan = replace(plan, topology=run.topology, data=run.data)
        start = TrainingSnapshot(state=run.state, recorded=None)
    trained = train(plan, label="replaying", start=start, keeps_record=run is None)
    if run is None:
        return trained
    info = {**trained.info, "requests": run.requests}
    return replace(
        trained, info=info, carried_out=run.carried_out, personal=run.personal
    )


def _data_before_requests(data: PeerData, requests: list[ForgetRequest]) -> PeerData:
    """Return the data with the requests' forgotten samples restored."""
    bare = replace(data, dropped=None, vacated=None)
    asked = np.zeros(len(data.store), dtype=np.bool_)
    for request in requests:
        asked |= request.mask(bare)

    def left(marks: NDArray[np.bool_] | None) -> NDArray[np.bool_] | None:
        rest = None if marks is None else marks & ~asked
        return rest if rest is not None and rest.any() else None

    return replace(data, dropped=left(~data.keep), vacated=left(data.vacated))
