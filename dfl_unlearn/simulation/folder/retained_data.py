"""The data of a run after a committed request, identified by the retain set alone.

A hash of all samples would reveal a forgotten one to anybody who can guess it. It would
also keep users from deleting that sample from their files. A commit therefore replaces
it by a fingerprint of the remaining samples, and stores their positions and checksums.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from typing import Any, get_args

import numpy as np
import torch

from dfl_unlearn._core.arrays import raw_bytes
from dfl_unlearn._core.files.safetensors_io import to_safetensors
from dfl_unlearn._core.wording import first_few
from dfl_unlearn.data.datasets import Dataset
from dfl_unlearn.data.forget import GraphKind
from dfl_unlearn.data.formats.column_names_and_types import is_unnamed
from dfl_unlearn.data.joined_peers import FIRST
from dfl_unlearn.data.labels import is_erased
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.source_row_positions import (
    Encoding,
    Mask,
    SourceLayout,
    missing_rows,
    restored_candidates,
    used_columns,
    without_departed_tests,
)
from dfl_unlearn.engine.personal_state import tensors_digest
from dfl_unlearn.errors import DataError, DflUnlearnError
from dfl_unlearn.models.held_data import Layout, ModelWithData
from dfl_unlearn.simulation.folder.cross_platform_tolerance import (
    TOLERANCE,
    relative_distance,
    report_tolerance,
    sketch,
)
from dfl_unlearn.simulation.folder.data_manifest import (
    complete_recipe,
    computed_only_here,
    data_mismatch_remedy,
    extract_stored_features,
    forgotten_samples_entry,
    load_source,
    mark_forgotten,
    rebuild_raw_data,
    restore_peer_and_class_order,
    statistics_entry,
    with_stored_inputs,
    with_stored_names,
    with_stored_statistics,
)
from dfl_unlearn.simulation.folder.feature_verification import (
    TRANSFORM,
    aligned_with_stored_transform,
    transform_tensors,
)
from dfl_unlearn.simulation.folder.held_records import (
    PREFIX,
    contents_entry,
    layout_arrays,
)
from dfl_unlearn.simulation.folder.manifest_entries import (
    COUNTED,
    ERASED,
    RETAINED,
    STATISTICS,
)
from dfl_unlearn.simulation.folder.run_folder import RunFolder

LAYOUT = "data-layout.safetensors"
DEPARTED_TESTS = "departed_tests"
"""Key of a hash that covers the test samples of forgotten peers and records."""
JOINED_ROWS = (
    "the test samples of a peer that joined in the experiment must stay, unless a "
    "request named their records"
)


def retained_entry(
    known: Mapping[str, Any], data: PeerData, held: ModelWithData | None = None
) -> tuple[dict[str, Any], dict[str, bytes]]:
    """Return the manifest's data entry for ``data``, and the new files it needs.

    ``held`` is the result of ``records_to_store``.
    """
    entry = {key: x for key, x in known.items() if key != "source_fingerprint"}
    arrays = dict(vars(SourceLayout.of(data)))
    if held is not None:
        entry |= contents_entry(held)
        arrays |= layout_arrays(held, data)
    files = {LAYOUT: bytes(to_safetensors(LAYOUT, arrays))}
    if "transform" not in known and (tensors := transform_tensors(data)):
        files[TRANSFORM] = bytes(to_safetensors(TRANSFORM, tensors))
        entry["transform"] = tensors_digest(tensors)
    if STATISTICS in known:
        entry |= statistics_entry(data)
    remaining = _remaining(data)
    facts = _retained_facts(data, remaining)
    entry |= forgotten_samples_entry(data)
    entry |= {"fingerprint": _fingerprint(remaining), RETAINED: facts}
    return entry, files


def _retained_facts(data: PeerData, remaining: PeerData) -> dict[str, Any]:
    """Return what a source without the forgotten samples may no longer show."""
    facts: dict[str, Any] = {
        "peers": data.n,
        "rows": len(data.store),
        "peer_names": list(data.roster.names) if data.source_has_names else None,
        "num_classes": data.num_classes,
        "classes": data.classes and list(data.classes),
        COUNTED: data.labels_counted,
    }
    if (seed := data.source_records.split_seed) is not None:
        facts["split_seed"] = seed
    if data.source_records.by_labels:
        facts["by_labels"] = True
    # Another platform rounds extracted features differently, so no hash can match them.
    rounded = data.extractor is not None
    tests = _tests_digest(data, rounded)
    if tests != _tests_digest(remaining, rounded):
        facts[DEPARTED_TESTS] = tests
    if rounded:
        facts["labels"] = _labels_digest(remaining)
        facts["sketch"] = _sketch(remaining).tolist()
    elif data.condition is not None and data.store.inputs.ndim == 2:
        facts["used_columns"] = used_columns(remaining.store, remaining.test).tolist()
    return facts


def store_retained_entry(
    folder: RunFolder,
    known: Mapping[str, Any],
    data: PeerData,
    held: ModelWithData | None = None,
) -> dict[str, Any]:
    """Write the files of ``retained_entry`` and return the entry."""
    entry, files = retained_entry(known, data, held)
    for rel, content in files.items():
        folder.write_bytes(rel, content)
    return entry


def read_layout(folder: RunFolder, *, of_records: bool = False) -> Layout:
    """Read the stored layout of the samples, or of the records that a model holds."""
    sample_arrays = {}
    record_arrays = {}
    for name, tensor in folder.read_tensors(LAYOUT).items():
        if name.startswith(PREFIX):
            record_arrays[name.removeprefix(PREFIX)] = tensor.numpy()
        else:
            sample_arrays[name] = tensor.numpy()
    return record_arrays if of_records else sample_arrays


def read_retained_data(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    given: PeerData | None,
    error: type[DflUnlearnError],
) -> PeerData:
    """Return a run's data, whether or not its source still has the forgotten samples.

    Raises ``error`` if the remaining samples are not those that the run was trained on.
    """
    absent: list[int] = []
    for candidate in _candidates(folder, manifest, given, absent):
        data = _verified(folder, manifest, candidate, from_source=given is None)
        if data is not None:
            return data
    raise error(_mismatch_message(folder, manifest, absent))


def _verified(
    folder: RunFolder, manifest: Mapping[str, Any], data: PeerData, *, from_source: bool
) -> PeerData | None:
    """Return a candidate as the run's data, or None if its retained samples differ.

    A candidate ``from_source`` has raw inputs; data that the user gave have features.
    """
    known = manifest["data"]
    facts = known[RETAINED]
    has_rounded_features = "sketch" in facts
    data = mark_forgotten(data, known)
    # Test samples of forgotten peers are kept only if they are verifiably the run's.
    if facts.get(DEPARTED_TESTS) != _tests_digest(data, has_rounded_features):
        data = without_departed_tests(data)
    if ERASED in manifest:  # before an extractor could cache them again
        data = data.with_forgotten_replaced()
    # Labels are exact on every platform, and rule a candidate out before extraction.
    if "labels" in facts and facts["labels"] != _labels_digest(_remaining(data)):
        return None
    if from_source:
        data = extract_stored_features(folder, manifest, data)
    if _fingerprint(_remaining(data)) == known["fingerprint"]:
        return data
    if has_rounded_features and not computed_only_here(manifest):
        data = aligned_with_stored_transform(folder, known, data)
        stored = torch.tensor(facts["sketch"], dtype=torch.float64)
        if relative_distance(_sketch(_remaining(data)), stored) <= TOLERANCE:
            report_tolerance(folder.root)
            return data
    return None


def _mismatch_message(
    folder: RunFolder, manifest: Mapping[str, Any], absent: list[int]
) -> str:
    """Say that the data are not the run's, and which changes of a source it allows."""
    known = manifest["data"]
    got = "others"
    if absent:
        rows = "rows" if len(absent) > 1 else "row"
        got = (
            f"a source without the former {rows} {first_few(absent)}, counted from 0, "
            "which no request named"
        )
    message = (
        f"{folder.root}/manifest.json: data must have the retained samples with the "
        f"fingerprint {known['fingerprint'][:16]}..., got {got}; "
        f"{data_mismatch_remedy(folder, manifest)}. Only forgotten samples may be "
        "overwritten, or deleted"
    )
    if COUNTED not in known[RETAINED]:  # the layout has no checksums
        message += (
            " for whole requests, starting with the oldest, and in any way once the "
            "run is erased"
        )
    if FIRST in (known["recipe"] or ()):
        message += f"; {JOINED_ROWS}"
    return message


def _candidates(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    given: PeerData | None,
    absent: list[int],
) -> Iterator[PeerData]:
    """Yield the data as they are, then as they would be with the samples restored.

    In the end, ``absent`` receives the positions of the samples that were not found.
    """
    known = manifest["data"]
    source: PeerData | Dataset
    if given is None:
        with suppress(DflUnlearnError):  # e.g. a peer has vanished from the source
            data = rebuild_raw_data(folder, manifest)
            if _is_complete(data, known):
                data = restore_peer_and_class_order(data, manifest)
                classes = tuple(known[RETAINED]["classes"] or ())
                if any(map(is_erased, classes)):
                    # The source may still have the name of an erased class.
                    data = replace(data, classes=classes)
                yield data
        source = load_source(folder, manifest)
    else:
        if _is_complete(given, known):
            yield restore_peer_and_class_order(given, manifest)
        source = with_stored_statistics(given, known)

    source = with_stored_inputs(source, known)
    layout = SourceLayout(**read_layout(folder))
    if given is None:
        source = _without_saved_index(folder, manifest, source, layout)
    encoding = _stored_encoding(known[RETAINED])
    requests = _forget_sets(manifest, layout)
    with suppress(DataError):  # a candidate with samples that the run cannot have had
        for data in restored_candidates(source, layout, encoding, requests):
            if given is None:
                data = replace(data, recipe=complete_recipe(known))
            yield with_stored_names(with_stored_statistics(data, known), manifest)
    absent.extend(missing_rows(source, layout).tolist())


def _stored_encoding(facts: Mapping[str, Any]) -> Encoding:
    """Return how the run numbered peers, classes and columns; JSON has no tuples."""
    return Encoding(
        peer_names=facts["peer_names"] and tuple(facts["peer_names"]),
        num_classes=facts["num_classes"],
        classes=facts["classes"] and tuple(facts["classes"]),
        used_columns=facts.get("used_columns", ()),
        labels_counted=facts.get(COUNTED),
        split_seed=facts.get("split_seed"),
        by_labels=facts.get("by_labels", False),
    )


def _is_complete(data: PeerData, known: Mapping[str, Any]) -> bool:
    """Return whether the data can be the run's with no sample deleted."""
    dropped_tests = known.get("test_dropped")
    if dropped_tests and max(dropped_tests) >= len(data.test_owners):
        return False
    facts = known[RETAINED]
    return bool(data.n == facts["peers"] and len(data.store) == facts["rows"])


def _without_saved_index(
    folder: RunFolder,
    manifest: Mapping[str, Any],
    source: PeerData | Dataset,
    layout: SourceLayout,
) -> PeerData | Dataset:
    """Read a table again without its unnamed columns, if no row matches with them.

    A saved index is read as a feature once deleted rows have left gaps in it.
    """
    if source.preprocessing is None:
        return source
    known = manifest["data"]
    columns = dict.fromkeys(each[0] for each in source.preprocessing.inputs if each)
    named = [name for name in columns if not is_unnamed(name)]
    retained_count = known[RETAINED]["rows"] - len(known["dropped"])
    no_row_matches = len(missing_rows(source, layout)) >= retained_count
    if 0 < len(named) < len(columns) and no_row_matches:
        with suppress(DflUnlearnError):  # the run has trained on that column
            return load_source(folder, manifest, features=named)
    return source


def _forget_sets(manifest: Mapping[str, Any], layout: SourceLayout) -> list[Mask]:
    """Return the committed forget sets as masks, after those dropped beforehand."""
    requested = [_forget_set(request, layout) for request in manifest["forgotten"]]
    dropped_beforehand = np.zeros(len(layout.origin), np.bool_)
    dropped_beforehand[manifest["data"]["dropped"]] = True
    for mask in requested:
        dropped_beforehand &= ~mask
    masks = [mask for mask in (dropped_beforehand, *requested) if mask.any()]
    # All are empty if only peers that joined have forgotten samples.
    return masks or [dropped_beforehand]


def _forget_set(request: Mapping[str, Any], layout: SourceLayout) -> Mask:
    """Return the samples of a stored request as a mask over the store."""
    mask = np.zeros(len(layout.origin), np.bool_)
    if request["kind"] in get_args(GraphKind):  # its items are not sample indices
        return mask
    for position, peer in enumerate(request["peers"]):
        own = mask[layout.offsets[peer] : layout.offsets[peer + 1]]
        if request["kind"] == "peer":
            own[:] = True
        else:
            own[request["items"][position]] = True
    return mask


def _remaining(data: PeerData) -> PeerData:
    """Return data that depends on no forgotten sample and no departed peer."""
    return without_departed_tests(data).with_forgotten_replaced()


def _fingerprint(remaining: PeerData) -> str:
    facts = remaining.fingerprint(), remaining.num_classes
    return sha256(f"retained {facts}".encode()).hexdigest()


def _tests_digest(data: PeerData, rounded: bool) -> str:
    """Hash the test sets; without their inputs if a platform has ``rounded`` them."""
    digest = sha256()
    for batch in (data.test, *(data.own_tests or ())):
        digest.update(f"|{len(batch)}|".encode() + raw_bytes(batch.labels))
        if not rounded:
            digest.update(raw_bytes(batch.inputs))
    return digest.hexdigest()


def _labels_digest(data: PeerData) -> str:
    arrays = data.store.labels.numpy(), data.test.labels.numpy(), data.offsets
    return sha256(b"".join(raw_bytes(array) for array in arrays)).hexdigest()


def _sketch(data: PeerData) -> torch.Tensor:
    return torch.cat([sketch(data.store.inputs), sketch(data.test.inputs)])
