"""Atomic checkpoints of the training state between two rounds.

``ckpt/round-000120/`` holds ``state.safetensors`` (parameters, optimizer state,
gradient norms, metrics so far) and ``manifest.json``, which identifies the run and
lists the dtype, shape and SHA-256 of every array. The snapshots of the training record
are too large to rewrite each time: each is written to ``record/`` once, by the first
checkpoint after it was taken, and the manifest lists their hashes.

A checkpoint is written to a temporary directory, synced, renamed, synced again and read
back; only then are older checkpoints removed. One that fails verification is renamed to
``*.bad`` and the next older one is used. For the reasons see
``contributing/decisions/0008-what-goes-on-after-a-kill.md``.
"""

import logging
import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import raw_bytes
from dfl_unlearn._core.crash_test_hook import crash_if_requested
from dfl_unlearn._core.files.atomic_write import (
    create_new_file,
    sync_folder,
    to_json,
    writing,
)
from dfl_unlearn._core.files.corruption_errors import SENSELESS
from dfl_unlearn._core.files.safetensors_io import to_safetensors
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.engine.failures.faults_per_shard import FaultCounter
from dfl_unlearn.errors import (
    ConfigMismatchError,
    DataMismatchError,
    InputFileError,
    NoValidCheckpointError,
    ResumeWouldUndoUnlearningError,
    StoreCorruptError,
    StoreWriteError,
    UnsafeFormatError,
)
from dfl_unlearn.migrations.manifests import upgraded_checkpoint
from dfl_unlearn.migrations.release import RELEASE
from dfl_unlearn.simulation.folder.commit_request import LEDGER
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import stored_ledger_head
from dfl_unlearn.simulation.folder.topology_and_history import ROUND
from dfl_unlearn.simulation.training.resumable_state import Array, TrainingSnapshot

_log = logging.getLogger(__name__)

CHECKPOINTS = "ckpt"
_STATE, _MANIFEST = "state.safetensors", "manifest.json"
_NAME = re.compile(r"round-(\d{6,})")
_LEFTOVER = re.compile(r"round-\d{6,}\.tmp-.*")


type Written = dict[str, tuple[torch.Tensor, str]]
"""Relative path of a snapshot of the training record -> the snapshot and its hash."""


@dataclass(frozen=True, kw_only=True)
class RunIdentity:
    """Properties of a run that a checkpoint must match in order to be resumed.

    Attributes:
        training: The configuration as JSON values; ``rounds`` may differ.
        data: Fingerprint of the data.
        graph: Fingerprint of the topology.
        requests: Ids of the forget requests applied to the state, oldest first.
        noted: Informational entries: versions, noise self-check, arithmetic.
    """

    training: Mapping[str, Any]
    data: str
    graph: str
    requests: tuple[str, ...]
    noted: Mapping[str, Any]


def write_checkpoint(
    folder: RunFolder,
    progress: TrainingSnapshot,
    identity: RunIdentity,
    *,
    ledger: tuple[int, str],
    keep: int,
    written: Written | None = None,
) -> Path:
    """Write a checkpoint, verify it and remove all but the ``keep`` newest.

    ``written`` caches the record snapshots that earlier calls wrote, so that they are
    not checked again; it is updated in place.

    Raises:
        StoreWriteError: If writing fails; the message names the last round saved.
    """
    done = progress.state.round
    try:
        states = _write_record_snapshots(
            folder, progress, {} if written is None else written
        )
        place = _write_atomically(folder, progress, identity, ledger, states)
    except StoreWriteError as error:
        safe = max((r for r, _ in _list_checkpoints(folder)), default=0)
        raise StoreWriteError(
            f"{error}; the state up to round {safe} is safe"
        ) from error
    _read_verified(folder, place, identity)
    remove_checkpoints(folder, keep)
    crash_if_requested("checkpoint", done, "purge")
    return place


def load_latest_checkpoint(
    folder: RunFolder, identity: RunIdentity
) -> TrainingSnapshot | None:
    """Load the newest valid checkpoint.

    Returns None if no checkpoint was ever written; training may then restart from the
    first round with the same random keys.
    """
    remove_partial_checkpoints(folder)
    failures, older = _invalid_checkpoint_notes(folder), []
    for done, place in _list_checkpoints(folder):
        try:
            known, arrays = _read_verified(folder, place, identity)
            states = _read_record_snapshots(folder, known)
            with _reraise_as_corrupt(place):
                FaultCounter.of(known["faults"])
                head = stored_ledger_head(known)
                progress = TrainingSnapshot.from_arrays(
                    arrays,
                    round=done,
                    seconds=float(known["seconds"]),
                    faults=known["faults"],
                    states=states,
                )
        except StoreCorruptError as error:
            failures.append(f"{place.name}: {error}")
            _mark_invalid(place, error)
            continue
        if tuple(known["requests"]) != identity.requests:
            older.append(done)
            continue
        # A truncated ledger is not the checkpoint's fault: falling back to an older
        # checkpoint would only hide that ledger entries are missing.
        PrivacyLedger.load(folder.path(LEDGER), expected_head=head)
        return progress
    if older:
        raise ResumeWouldUndoUnlearningError(
            f"{folder.root}: the newest checkpoint must include the committed "
            f"requests {', '.join(identity.requests)}, got an earlier one of round "
            f"{max(older)}; resuming from it would undo the unlearning. Use --replay "
            "to apply the requests again"
        )
    if failures:
        listed = "; ".join(failures)
        raise NoValidCheckpointError(
            f"{folder.root}/{CHECKPOINTS}: must hold a valid checkpoint, got "
            f"{len(failures)} invalid: {listed}. To train from the first round again, "
            f"remove {CHECKPOINTS}/ and resume"
        )
    return None


def remove_checkpoints(folder: RunFolder, keep: int = 0) -> None:
    """Remove all but the ``keep`` newest checkpoints; the folder must be locked."""
    for _, place in _list_checkpoints(folder)[keep:]:
        with writing(place):
            shutil.rmtree(place)


def remove_partial_checkpoints(folder: RunFolder) -> None:
    """Remove half-written checkpoints of killed writers; the folder must be locked."""
    home = folder.path(CHECKPOINTS)
    for place in sorted(home.iterdir()) if home.is_dir() else ():
        if _LEFTOVER.fullmatch(place.name) and not place.is_symlink():
            with writing(place):
                shutil.rmtree(place)


def check_same_training_settings(
    here: Mapping[str, Any], there: Mapping[str, Any]
) -> None:
    """Raise if the settings differ from the stored ones (``there``), except rounds."""
    for path, a, b in _differences(here, there, "training"):
        if path != "training.rounds":
            raise ConfigMismatchError(
                f"{path} is {validate.safe_repr(a)} here but {validate.safe_repr(b)} "
                "in the checkpoint; resume with the settings the run began with, or "
                "start a new run"
            )


# --- writing -----------------------------------------------------------------------


def _write_atomically(
    folder: RunFolder,
    progress: TrainingSnapshot,
    identity: RunIdentity,
    ledger: tuple[int, str],
    record: Mapping[str, str],
) -> Path:
    done = progress.state.round
    home = folder.path(CHECKPOINTS)
    with writing(home):
        home.mkdir(mode=0o700, exist_ok=True)
        sync_folder(folder.root)
    remove_partial_checkpoints(folder)
    arrays = progress.arrays()
    settings = {key: x for key, x in identity.training.items() if key != "rounds"}
    manifest = {
        "format": RELEASE,
        "run": folder.name,
        "round": done,
        "training": dict(identity.training),
        "config": _json_hash(settings),
        "data": identity.data,
        "graph": identity.graph,
        "requests": list(identity.requests),
        # The state written here includes all committed requests, and its record was
        # started after them.
        "contains_pre_request_state": False,
        "ledger": list(ledger),
        "arrays": {name: _describe_array(value) for name, value in arrays.items()},
        "record": dict(record),
        "seconds": progress.seconds,
        "faults": dict(progress.faults),
        **identity.noted,
    }
    manifest["check"] = _json_hash(manifest)
    contents: dict[str, bytes | memoryview] = {
        _STATE: to_safetensors(_STATE, arrays),
        _MANIFEST: (to_json(_MANIFEST, manifest, indent=2) + "\n").encode(),
    }
    place = home / f"round-{done:06d}"
    temporary = home / f"{place.name}.tmp-{os.getpid()}"
    with writing(place, sum(map(len, contents.values()))):
        try:
            os.mkdir(temporary, 0o700)
            crash_if_requested("checkpoint", done, "create")
            for name, content in contents.items():
                create_new_file(temporary / name, content, private=True)
                crash_if_requested("checkpoint", done, "write")
            sync_folder(temporary)
            crash_if_requested("checkpoint", done, "fsync")
            if (
                place.is_dir()
            ):  # a checkpoint of a state that a request has since replaced
                os.rename(place, home / f"{place.name}.tmp-old")
            os.rename(temporary, place)
            crash_if_requested("checkpoint", done, "rename")
            sync_folder(home)
            crash_if_requested("checkpoint", done, "parent")
        except BaseException:
            shutil.rmtree(temporary, ignore_errors=True)
            raise
    remove_partial_checkpoints(folder)
    return place


def _write_record_snapshots(
    folder: RunFolder, progress: TrainingSnapshot, written: Written
) -> dict[str, str]:
    """Write the record snapshots that are not on disk yet; return all hashes."""
    if progress.recorded is None:
        return {}
    found = {}
    for t, params in sorted(progress.recorded.checkpoints.items()):
        rel = ROUND.format(t)
        known = written.get(rel)
        if known is None or known[0] is not params:
            digest = _hash(params)
            if _hash_on_disk(folder, rel) != digest:
                folder.write_tensors(rel, {"params": params})
            written[rel] = known = params, digest
        found[rel] = known[1]
    return found


def _hash_on_disk(folder: RunFolder, rel: str) -> str | None:
    if not folder.path(rel).is_file():
        return None
    try:
        return _hash(folder.read_tensors(rel)["params"])
    except StoreCorruptError, KeyError:
        return None


# --- reading -----------------------------------------------------------------------


def _list_checkpoints(folder: RunFolder) -> list[tuple[int, Path]]:
    """Return the round and path of every checkpoint directory, newest first."""
    home = folder.path(CHECKPOINTS)
    found = [
        (int(name[1]), folder.path(f"{CHECKPOINTS}/{place.name}"))
        for place in (home.iterdir() if home.is_dir() else ())
        if (name := _NAME.fullmatch(place.name))
    ]
    return sorted(found, reverse=True)


def _invalid_checkpoint_notes(folder: RunFolder) -> list[str]:
    home = folder.path(CHECKPOINTS)
    places = sorted(home.glob("*.bad*")) if home.is_dir() else []
    return [f"{place.name}: marked invalid earlier" for place in places]


def _mark_invalid(place: Path, error: Exception) -> None:
    bad = place.with_name(f"{place.name}.bad")
    number = 1
    while bad.exists():
        number += 1
        bad = place.with_name(f"{place.name}.bad-{number}")
    with writing(bad):
        os.rename(place, bad)
        sync_folder(place.parent)
    _log.warning("%s is invalid and was renamed to %s: %s", place, bad.name, error)


def _read_verified(
    folder: RunFolder, place: Path, identity: RunIdentity
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Read and verify a checkpoint's manifest and arrays."""
    rel = f"{CHECKPOINTS}/{place.name}"
    with _reraise_as_corrupt(place):
        known = folder.read_json(f"{rel}/{_MANIFEST}")
        is_intact = known.pop("check", None) == _json_hash(known)
        known = upgraded_checkpoint(known)  # the hash covers the file as it is
        if known["format"] != RELEASE:
            raise StoreCorruptError(f"format must be {RELEASE}, got {known['format']}")
        if not is_intact:
            raise StoreCorruptError(f"{_MANIFEST} does not match its hash")
        if f"round-{known['round']:06d}" != place.name:
            raise StoreCorruptError(
                f"round must match the directory name, got {known['round']}"
            )
        if known["graph"] != identity.graph:
            raise StoreCorruptError("the topology must be the run's, got another one")
        requests = tuple(known["requests"])
        if requests != identity.requests[: len(requests)]:
            raise StoreCorruptError("its forget requests do not match the run's")
        described = known["arrays"]
        arrays = folder.read_tensors(
            f"{rel}/{_STATE}",
            expected={
                name: (entry["dtype"], tuple(entry["shape"]))
                for name, entry in described.items()
            },
        )
        for name, value in arrays.items():
            if _describe_array(value) != described[name]:
                raise StoreCorruptError(f"{name} in {_STATE} does not match its hash")
        training, data = known["training"], known["data"]
        if not isinstance(training, dict) or not isinstance(data, str):
            raise StoreCorruptError("training must be a table and data a hash")
    check_same_training_settings(identity.training, training)
    if requests == identity.requests and data != identity.data:
        raise DataMismatchError(
            f"{folder.root}: data hash {identity.data[:16]}... differs from "
            f"checkpoint {data[:16]}...; pass the data that the run was trained on"
        )
    return known, arrays


def _read_record_snapshots(
    folder: RunFolder, known: Mapping[str, Any]
) -> dict[int, Tensor]:
    """Read and verify the record snapshots that a checkpoint lists."""
    states = {}
    with _reraise_as_corrupt(folder.path("record")):
        for rel, digest in known["record"].items():
            params = folder.read_tensors(rel)["params"]
            if _hash(params) != digest:
                raise StoreCorruptError(f"{rel} does not match its hash")
            states[int(Path(rel).stem.removeprefix("round-"))] = params
    return states


@contextmanager
def _reraise_as_corrupt(place: Path) -> Iterator[None]:
    """Convert errors about missing or malformed content to ``StoreCorruptError``."""
    try:
        yield
    except UnsafeFormatError:
        raise
    except (FileNotFoundError, *SENSELESS) as bad:
        raise StoreCorruptError(
            f"{place}: {type(bad).__name__} {validate.strip_control_chars(str(bad))}"
        ) from bad
    except InputFileError as error:
        if not isinstance(error.__cause__, FileNotFoundError) and error.__cause__:
            raise
        raise StoreCorruptError(str(error)) from error


def _describe_array(value: Array) -> dict[str, Any]:
    return {
        "dtype": str(value.dtype).removeprefix("torch."),
        "shape": list(value.shape),
        "sha256": _hash(value),
    }


def _hash(value: Array) -> str:
    return sha256(raw_bytes(value)).hexdigest()


def _json_hash(value: Mapping[str, Any]) -> str:
    return sha256(to_json(_MANIFEST, value).encode()).hexdigest()


def _differences(here: Any, there: Any, path: str) -> Iterator[tuple[str, Any, Any]]:
    if isinstance(here, Mapping) and isinstance(there, Mapping):
        for key in sorted(here.keys() | there.keys()):
            yield from _differences(here.get(key), there.get(key), f"{path}.{key}")
    elif here != there:
        yield path, here, there
