"""Crash-safe commit of a request or a join to a run folder, by a write-ahead intent.

First, the new manifest is written atomically into the current one, under ``next``.
Before that write the run is unchanged; after it, any process that opens the folder
completes the commit. The attempt's ledger, state and certificate are copied, the copy
is read back, and only then are the files derived from the forget set removed. Every
step is idempotent. For the reasons see
``contributing/decisions/0008-what-goes-on-after-a-kill.md``.
"""

import logging
import shutil
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from dfl_unlearn._core.files.atomic_write import sync_folder, writing
from dfl_unlearn._core.files.corruption_errors import reraise_as_corruption
from dfl_unlearn.accounting.certificate import (
    CLAIMED,
    KEPT_STATE,
    Certificate,
    with_folder_exposure,
)
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.engine.personal_state import (
    Personal,
    flatten_personal_state,
    personal_digest,
    tensors_digest,
)
from dfl_unlearn.engine.state import PeerState
from dfl_unlearn.errors import (
    CorruptStateError,
    InputFileError,
    RunLockedError,
    StoreCorruptError,
    StoreWriteError,
)
from dfl_unlearn.migrations.opened.certificates import evidence_in_certificate
from dfl_unlearn.simulation.folder.config_and_request_json import config_from_dict
from dfl_unlearn.simulation.folder.cross_platform_tolerance import sketch
from dfl_unlearn.simulation.folder.joined_peers import overwrite_forgotten_samples
from dfl_unlearn.simulation.folder.manifest_entries import NEXT, write_manifest
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.trained_run import state_digest

_log = logging.getLogger(__name__)

FINAL = "state/final.safetensors"
PERSONAL = "state/personal.safetensors"
LEDGER = "ledger.jsonl"
CORRECTIONS = "corrections"
SKETCH = "state-sketch.json"
KEPT = "pre-request state kept:"
NOT_ERASED = (
    "the run folder: digests in its manifest, losses, evidence and reports depend on "
    "the forget set until 'dfl-unlearn erase' removes them"
)
_PLAN = "commit"
_JOINING = "joins"
_MANIFEST = "manifest.json"


def record_commit_intent(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    after: Mapping[str, Any],
    *,
    at: str,
    detail: str,
    keep_checkpoints: bool,
    add: Mapping[str, bytes],
    remove: Sequence[str] = (),
) -> None:
    """Record the intent to commit an attempt; ``finish_commit`` executes it.

    ``add`` holds the files that the new manifest needs, and ``remove`` lists files of
    the attempt that must not outlast the commit.
    """
    files_derived_from_forget_set(
        folder
    )  # rejects symbolic links before anything is changed
    plan = {"at": at, "keep": keep_checkpoints, "detail": detail, "remove": [*remove]}
    plan["add"] = {rel: b64encode(content).decode() for rel, content in add.items()}
    write_manifest(folder, {**manifest, NEXT: {**after, _PLAN: plan}})


def commit_join(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    after: Mapping[str, Any],
    state: PeerState,
    personal: Personal,
) -> None:
    """Switch a locked folder to the manifest ``after`` a join, and to its state."""
    files_derived_from_forget_set(folder)  # rejects symbolic links
    folder.write_tensors(f"{_JOINING}/state.safetensors", {"params": state.params})
    if personal:
        tensors = flatten_personal_state(personal)
        folder.write_tensors(f"{_JOINING}/personal.safetensors", tensors)
    digest = state_digest(state)
    coming = {
        **after,
        "round": state.round,
        "state": digest,
        "final": {"state": digest, "digest": digest},
        "record": None,
        "personal": personal_digest(personal),
        _PLAN: {"at": _JOINING},
    }
    write_manifest(folder, {**manifest, NEXT: coming})
    finish_commit(folder)


def finish_commit(folder: RunFolder) -> bool:
    """Complete a pending commit and return whether there was one.

    Raises:
        StoreCorruptError: If the manifest is corrupt, or the attempt's state is not the
            one to be committed. Nothing has been removed in that case.
    """
    with reraise_as_corruption(f"{folder.root}/{_MANIFEST}"):
        coming = folder.read_json(_MANIFEST).get(NEXT)
        if not coming or _PLAN not in coming:
            return False
        joins = coming[_PLAN]["at"] == _JOINING
        (_execute_join if joins else _execute_commit)(folder, coming)
    return True


def _execute_join(folder: RunFolder, coming: Mapping[str, Any]) -> None:
    """Execute the join stored under ``next``, and remove what has too few peers."""
    after = {key: value for key, value in coming.items() if key != _PLAN}
    _copy_state(folder, _JOINING, after)
    outdated = files_derived_from_forget_set(folder, attempts=False)
    _remove_with_checkpoints(folder, outdated)
    copied = ("state", "personal")
    _unlink(folder, [folder.path(f"{_JOINING}/{x}.safetensors") for x in copied])
    _log_event(folder, after, "joined", f"peer {after['topology']['labels'][-1]}")
    write_manifest(folder, after)


def _execute_commit(folder: RunFolder, coming: Mapping[str, Any]) -> None:
    """Execute the commit stored under ``next``; see ``finish_commit``."""
    after = {key: value for key, value in coming.items() if key != _PLAN}
    at, keep, detail = (coming[_PLAN][key] for key in ("at", "keep", "detail"))
    # The ledger comes first, so that no later crash can refund spent privacy budget.
    _copy_ledger(folder, at, after)
    for rel, content in coming[_PLAN]["add"].items():
        folder.write_bytes(rel, b64decode(content))
    _copy_state(folder, at, after)
    folder.remove_leftovers()  # may hold states, too
    sums = sketch(folder.read_tensors(FINAL)["params"]).tolist()
    summary = {"format": 1, "state": after["state"], "sums": sums}
    folder.write_json(f"{at}/{SKETCH}", summary)
    if remove := coming[_PLAN]["remove"]:
        _unlink(folder, [folder.path(rel) for rel in remove])
    own = folder.read_json(f"{at}/outcome.json")["reference"]
    if config_from_dict(after["training"]).private is not None:
        own = None  # it has the noise of the final state, so their difference has none
    before = files_derived_from_forget_set(
        folder, kept=[place for place in (at, own) if place]
    )
    _add_kept_files_to_certificate(folder, at, len(before) if keep else 0)
    overwrite_forgotten_samples(folder, after)
    if not keep:
        _remove_with_checkpoints(folder, before)
        for name in ("state", "personal"):  # these have been copied to the run
            _remove_with_checkpoints(folder, [folder.path(f"{at}/{name}.safetensors")])
    # Whole copies would grow with the square of the requests; the last line names one.
    last = folder.read_bytes(LEDGER).splitlines(keepends=True)[-1:]
    folder.write_bytes(f"{at}/{LEDGER}", b"".join(last))
    _log_event(folder, after, "committed", detail)
    write_manifest(folder, after)


def _copy_state(folder: RunFolder, at: str, after: Mapping[str, Any]) -> None:
    """Make the state at ``at`` the final one; it may be gone once that is done.

    A digest covers the parameters alone, so an equal one is no reason to skip the copy:
    the request may have dropped the momentum, which depends on its forget set.
    """
    source = f"{at}/state.safetensors"
    if stored_state_digest(folder, source) == after["state"]:
        folder.write_tensors(FINAL, folder.read_tensors(source))
        if stored_state_digest(folder, FINAL) != after["state"]:
            raise StoreCorruptError(
                f"{folder.root}/{FINAL}: must read back as written, got different "
                "bytes; the disk is faulty, nothing was removed"
            )
    elif stored_state_digest(folder, FINAL) != after["state"]:
        raise StoreCorruptError(
            f"{folder.root}/{source}: must be the state that is being committed, "
            f"with the digest {after['state'][:16]}..., got another or none; "
            "restore the file from a copy"
        )
    _copy_personal_state(folder, f"{at}/personal.safetensors", after.get("personal"))
    folder.write_json("done.json", {"digest": after["state"], "format": 1})


def _log_event(
    folder: RunFolder, after: Mapping[str, Any], what: str, detail: str
) -> None:
    event = {"type": "event", "round": after["round"], "what": what, "detail": detail}
    if event not in folder.records():
        folder.append(event)


def recover_commit(folder: RunFolder) -> None:
    """Complete an interrupted commit, unless another process holds the lock."""
    manifest = folder.read_json(_MANIFEST)
    if not isinstance(manifest, dict) or not isinstance(manifest.get(NEXT), dict):
        return
    try:
        with folder.locked():
            if finish_commit(folder):
                _log.warning(
                    "%s: completed a commit that had been interrupted", folder.root
                )
    except RunLockedError:
        return
    except StoreWriteError as error:
        _log.warning("an interrupted commit could not be completed: %s", error)


def files_derived_from_forget_set(
    folder: RunFolder,
    *,
    final: bool = False,
    attempts: bool = True,
    kept: list[str] | None = None,
) -> list[Path]:
    """Return the files derived from data that is, or will be, forgotten.

    These are checkpoints, the training record and influence traces, plus the final
    state (``final``) and the states and corrections of attempts (``attempts``) outside
    ``kept``. Paths through a symbolic link are rejected: the run must not remove a
    link's target.
    """
    patterns = ["ckpt/**/*", "record/*", "influence/*"]
    if final:
        patterns += [FINAL, PERSONAL]
    if attempts:
        for name in ("state", "personal", "released-*"):
            patterns.append(f"outcomes/*/{name}.safetensors")
        patterns += ["reference/*/state.safetensors", f"outcomes/*/{SKETCH}"]
        patterns.append(f"{CORRECTIONS}/*")
    stay = {folder.path(place) for place in kept or ()}
    found = {file for one in patterns for file in folder.root.glob(one)}
    files = (folder.path(f.relative_to(folder.root).as_posix()) for f in found)
    return sorted(f for f in files if f.is_file() and f.parent not in stay)


def _copy_ledger(folder: RunFolder, at: str, after: Mapping[str, Any]) -> None:
    seq, digest = after["ledger"]
    place = folder.path(f"{at}/{LEDGER}")
    PrivacyLedger.load(place, expected_head=(int(seq), str(digest)))
    charged = place.read_bytes()
    if not folder.read_bytes(LEDGER).endswith(charged):  # it may be its last line
        folder.write_bytes(LEDGER, charged)


def _copy_personal_state(folder: RunFolder, source: str, digest: str | None) -> None:
    """Copy the attempt's personal state to the run, or remove the run's if none.

    Raises:
        StoreCorruptError: If the attempt's personal state has the wrong digest.
    """
    if digest is None:
        _unlink(folder, [folder.path(PERSONAL)])
        return
    for rel in (source, PERSONAL):
        if not folder.path(rel).is_file():
            continue
        tensors = folder.read_tensors(rel)
        if tensors_digest(tensors) == digest:
            if rel != PERSONAL:
                folder.write_tensors(PERSONAL, tensors)
            return
    raise StoreCorruptError(
        f"{folder.root}/{source}: must be the personal state that is being committed, "
        f"with the digest {digest[:16]}..., got another or none; restore the file from "
        "a copy"
    )


def stored_state_digest(folder: RunFolder, rel: str) -> str | None:
    """Return the digest of a stored state, or None if it cannot be read."""
    try:
        return state_digest(PeerState(params=folder.read_tensors(rel)["params"]))
    except InputFileError, CorruptStateError, KeyError:
        return None


def _add_kept_files_to_certificate(folder: RunFolder, at: str, files: int) -> None:
    """Update the committed certificate with the number of pre-request files kept."""
    rel = f"{at}/certificate.json"
    if not folder.path(rel).is_file():
        return
    text = folder.read_text(rel)
    known, evidence = Certificate.from_json(text), evidence_in_certificate(text)
    if evidence is not None:  # the rewritten certificate will lack it
        folder.write_text(f"{at}/evidence.json", evidence.to_json())
    kept = [f"{KEPT} {files} files"] if files else []
    settled = with_folder_exposure(known, NOT_ERASED, *kept)
    if files and known.status in CLAIMED:
        reasons = tuple(dict.fromkeys((*known.reasons, KEPT_STATE)))
        settled = replace(settled, status="certified_conditional", reasons=reasons)
    folder.write_text(rel, settled.to_json(), private=False)


def _remove_with_checkpoints(folder: RunFolder, files: list[Path]) -> None:
    """Durably remove files, together with the checkpoint directory."""
    checkpoints = folder.path("ckpt")
    if files and checkpoints.is_dir():
        with writing(checkpoints):
            shutil.rmtree(checkpoints)
    _unlink(folder, files)


def _unlink(folder: RunFolder, files: list[Path]) -> None:
    """Durably remove files."""
    for file in files:
        with writing(file):
            file.unlink(missing_ok=True)
    for parent in {file.parent for file in files} | {folder.root}:
        if parent.is_dir():
            with writing(parent):
                sync_folder(parent)
