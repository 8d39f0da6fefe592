"""Erasure of everything in a run folder that depends on its committed forget sets.

The manifest is rewritten first, so that it refers to nothing that is deleted later, and
the receipt is written last. The run opens between any two steps; all are idempotent.
"""

import shutil
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.atomic_write import sync_folder, writing
from dfl_unlearn._core.files.checksummed_lines import (
    decode_line,
    encode_line,
    encode_lines,
)
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.data.extractors.cache import FeatureCache
from dfl_unlearn.data.joined_peers import FIRST
from dfl_unlearn.engine.personal_state import (
    PINNED,
    STATISTICS,
    Personal,
    flatten_personal_state,
    personal_digest,
)
from dfl_unlearn.engine.rejected_attempts import FILE as REFUSALS
from dfl_unlearn.engine.trained_run import CONTINUED, IMPORTED, TrainedRun
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.models.ridge import RidgeHead
from dfl_unlearn.simulation.folder.commit_request import (
    FINAL,
    KEPT,
    LEDGER,
    NOT_ERASED,
    PERSONAL,
)
from dfl_unlearn.simulation.folder.format_version import (
    ERASED,
    ERASING,
    RETAINED,
    write_manifest,
)
from dfl_unlearn.simulation.folder.joined_peers import initial_peers_data
from dfl_unlearn.simulation.folder.retained_data import (
    DEPARTED_TESTS,
    JOINED_ROWS,
    LAYOUT,
    store_retained_entry,
)
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import read_manifest, read_run
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import UNNOISED

RECEIPT = "erasure-receipt.txt"

_DELETED = {
    "ckpt": "checkpoints",
    "record": "the training record",
    "influence": "influence traces",
    "reference": "retrained references",
    "tables": "metric tables",
    "figures": "figures",
    "tensorboard": "TensorBoard events",
    "report.html": "the report",
    "results.torn-*": "damaged lines of results",
    "results.dropped-*": "damaged lines of results",
    "log.jsonl": "the log",
}
_REWRITTEN = {
    "manifest.json": "without hashes of forgotten samples and earlier models",
    "results.jsonl": "without losses, accuracies and metrics",
    "state": "without unreleased models, curvature and the state of methods",
}
_KEPT = (
    *("config.json", "config.toml", "done.json", "lock", "topology.graphml"),
    *("weights.safetensors", "start.safetensors", "feature-transform.safetensors"),
    *("outcomes", "joins", LAYOUT, LEDGER, RECEIPT, REFUSALS, *_REWRITTEN),
)
_KEPT_OF_REQUEST = ("certificate.json", "request.json", LEDGER)
_KEPT_INFO = (
    *("arithmetic", "execution", "faults", "noise_self_check", "platforms"),
    *("requests", "versions", CONTINUED, IMPORTED),
)
_ERASED = (
    "checkpoints, the training record, influence traces and retrained references",
    "trials; of committed requests, the evidence, releases, messages and audits",
    "unreleased models, stored curvature and the state of unlearning methods",
    "losses, metrics, tables, figures, the report and the log",
    "hashes of forgotten samples and of earlier models",
)
_NOT_REACHED = (
    "your data files: you can now delete or overwrite the forgotten samples there",
    "copies and backups of this folder, and blocks that the file system has freed",
    "the other cases, tables and shared trainings of a sweep",
    "models and messages that peers or running programs still hold in memory",
    "features cached for other extractors or on other machines",
)


@dataclass(frozen=True, kw_only=True)
class Erasure:
    """What ``TrainedRun.erase`` removes from a run folder; print it for a listing.

    Attributes:
        folder: The run folder.
        deleted: Path -> description; relative to the folder if inside it.
        rewritten: Likewise. Both are empty if everything was erased before.
        receipt: The text of ``erasure-receipt.txt``.
    """

    folder: Path
    deleted: Mapping[str, str]
    rewritten: Mapping[str, str]
    receipt: str

    def __str__(self) -> str:
        """Return one line per deleted or rewritten path."""
        lines = [
            validate.strip_control_chars(f"{verb:<8} {path}: {what}")
            for verb, paths in (("delete", self.deleted), ("rewrite", self.rewritten))
            for path, what in paths.items()
        ]
        return "\n".join(lines) or "Nothing is left to erase."


def erase_run(run: TrainedRun, *, dry_run: bool = False) -> Erasure:
    """Erase what depends on the committed forget sets; see ``TrainedRun.erase``."""
    validate.of_type(bool, dry_run=dry_run)
    if run.folder is None:
        raise MissingInputError(
            "run: must have a run folder to be erased, got one in memory; use the run "
            "that commit_outcome or load_run returns"
        )
    folder = RunFolder(run.folder)
    with folder.locked():
        run = read_run(folder, data=run.data, model=run.model)
        if not run.carried_out:
            raise MissingInputError(
                f"{folder.root}: must have a committed request to be erased, got none; "
                "commit one with 'dfl-unlearn unlearn RUN ... --commit' or "
                "commit_outcome"
            )
        manifest = read_manifest(folder)
        plan = _plan(folder, manifest, run)
        if plan.rewritten and not dry_run:
            _execute(folder, manifest, run, plan)
    return plan


def _plan(folder: RunFolder, manifest: Mapping[str, Any], run: TrainedRun) -> Erasure:
    """List the work; this rejects symbolic links before anything is changed."""
    if manifest.get(ERASED) == len(run.carried_out) and ERASING not in manifest:
        receipt = _receipt(folder, run)
        return Erasure(folder=folder.root, deleted={}, rewritten={}, receipt=receipt)
    deleted = {
        folder.path(place.name).name: what
        for pattern, what in _DELETED.items()
        for place in sorted(folder.root.glob(pattern))
    }
    committed = {entry["at"] for entry in manifest.get("committed", ())}
    for attempt in sorted(folder.path("outcomes").glob("*")):
        at = f"outcomes/{attempt.name}"
        place = folder.path(at)
        if at not in committed:
            deleted[at] = "a trial"
            continue
        for file in sorted(place.iterdir()):
            if folder.path(f"{at}/{file.name}").name not in _KEPT_OF_REQUEST:
                deleted[f"{at}/{file.name}"] = "details of a committed request"
    for file in _cache_files(run):
        deleted[str(file)] = "all cached features of this extractor, also of other runs"
    receipt = _receipt(folder, run)
    return Erasure(
        folder=folder.root, deleted=deleted, rewritten=_REWRITTEN, receipt=receipt
    )


def _execute(
    folder: RunFolder, manifest: Mapping[str, Any], run: TrainedRun, plan: Erasure
) -> None:
    personal = _remaining_personal_state(run)
    after = _erased_manifest(folder, manifest, run)
    after["personal"] = personal_digest(personal)
    write_manifest(folder, {**after, ERASING: personal_digest(run.personal)})
    folder.write_json("done.json", {"digest": after["state"], "format": 1})
    slots = {name: x for name, x in run.state.slots.items() if name != UNNOISED}
    folder.write_tensors(FINAL, {"params": run.state.params, **slots})
    if personal:
        folder.write_tensors(PERSONAL, flatten_personal_state(personal))
    else:
        _delete(folder.path(PERSONAL))
    kinds = ("committed", "joined")
    events = [row for row in folder.records() if row.get("what") in kinds]
    folder.write_bytes("results.jsonl", encode_lines("results.jsonl", events))
    _rewrite_refusals(folder, run)
    for path in plan.deleted:
        _delete(folder.root / path)
    for entry in manifest.get("committed", ()):
        _rewrite_certificate(folder, f"{entry['at']}/certificate.json")
    folder.remove_leftovers()
    folder.write_text(RECEIPT, plan.receipt)
    write_manifest(folder, after)


def _erased_manifest(
    folder: RunFolder, manifest: Mapping[str, Any], run: TrainedRun
) -> dict[str, Any]:
    data = store_retained_entry(
        folder, manifest["data"], initial_peers_data(manifest, run.data)
    )
    data[RETAINED].pop(DEPARTED_TESTS, None)
    return {key: x for key, x in manifest.items() if key not in ("final", ERASING)} | {
        ERASED: len(run.carried_out),
        "data": data,
        "record": None,
        "info": {key: x for key, x in manifest["info"].items() if key in _KEPT_INFO},
        "committed": [
            {**entry, "base": "", "state": ""}
            for entry in manifest.get("committed", ())
        ],
        "carried_out": [  # the norms of the influence that departed peers hold
            past
            | ({"pending": dict.fromkeys(past["pending"])} if "pending" in past else {})
            for past in manifest["carried_out"]
        ],
    }


def _remaining_personal_state(run: TrainedRun) -> Personal:
    """Keep what is part of the peers' models, and the exact least-squares sums."""
    exact = isinstance(run.model, RidgeHead)

    def stays(name: str) -> bool:
        return name == PINNED or (exact and name.startswith(STATISTICS))

    return {
        peer: kept
        for peer, own in run.personal.items()
        if (kept := {name: x for name, x in own.items() if stays(name)})
    }


def _rewrite_refusals(folder: RunFolder, run: TrainedRun) -> None:
    """Keep only the rejections that still condition guarantees for retained samples."""
    if not folder.path(REFUSALS).is_file():
        return
    lines = []
    for line in folder.read_bytes(REFUSALS).splitlines(keepends=True):
        entry = decode_line(line) or {"rows": None, "attempt": "a damaged line"}
        if entry["rows"] is not None:
            entry["rows"] = [row for row in entry["rows"] if run.data.keep[row]]
        if entry["rows"] != []:
            lines.append(encode_line(REFUSALS, entry))
    if lines:
        folder.write_bytes(REFUSALS, b"".join(lines), private=True)
    else:
        _delete(folder.path(REFUSALS))


def _rewrite_certificate(folder: RunFolder, rel: str) -> None:
    """Remove the remarks on files that are gone; the status is never raised."""
    if folder.path(rel).is_file():
        known = Certificate.from_json(folder.read_text(rel))
        lines = [x for x in known.exposure if not x.startswith((KEPT, NOT_ERASED))]
        folder.write_text(rel, replace(known, exposure=tuple(lines)).to_json())


def _cache_files(run: TrainedRun) -> list[Path]:
    fitted = run.data.transform
    return [] if fitted is None else FeatureCache(fitted.cache_key).files()


def _delete(place: Path) -> None:
    with writing(place), suppress(FileNotFoundError):
        if place.is_dir():
            shutil.rmtree(place)
        else:
            place.unlink()
        sync_folder(place.parent)


def _receipt(folder: RunFolder, run: TrainedRun) -> str:
    """Return the receipt; it is the same however often erasure was interrupted."""
    foreign = [
        f"{place.name} in this folder, which is not one of the run's own files"
        for place in sorted(folder.root.iterdir())
        if not any(map(place.match, (*_KEPT, *_DELETED, ".*.tmp-*")))
    ]
    cached = run.data.transform is not None and run.data.transform.cache_key
    scaled = run.data.preprocessing and run.data.preprocessing.statistics
    files, *others = _NOT_REACHED
    if FIRST in (run.data.recipe or ()):
        files += f"; but {JOINED_ROWS}"
    sections = {
        "Committed requests, and the guarantee for the models that remain": list(
            _describe_requests(run)
        ),
        "Erased": [*_ERASED, *(["the extractor's feature cache"] if cached else [])],
        "Kept": [
            "the current models, the settings, the privacy ledger and the certificates",
            "the requests, with their peers, sample positions and stated reasons",
            *(["the retained samples of peers that joined"] if run.joins else []),
            *(["the means and deviations of the table's columns"] if scaled else []),
        ],
        "Not reached": [files, *others, *foreign],
    }
    lines = [f"Erasure receipt of the run {folder.name}"]
    for title, items in sections.items():
        lines += ["", f"{title}:", *(f"- {item}" for item in items)]
    return "".join(f"{validate.strip_control_chars(line)}\n" for line in lines)


def _describe_requests(run: TrainedRun) -> Iterator[str]:
    for past, known in zip(run.carried_out, run.certificates, strict=True):
        claim = "no stored certificate, so the models may still depend on them"
        if known is not None:
            claim = f"{known.status.replace('_', ' ')}, by {known.method}"
        count = sum(past.rows.values())
        yield f"{past.request_id}, {count:,} sample{'s' * (count != 1)}: {claim}"
