"""Verification of a run's features on a platform that rounds them differently.

Features are not stored, and their fingerprint matches only on the same platform.
Elsewhere the raw samples are verified by hash, the stored centring and whitening are
applied, and a few public test samples must get their stored features. If a folder lacks
these values, training is repeated and must reproduce the stored results.
"""

from collections.abc import Mapping
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import normalize

from dfl_unlearn._core.arrays import raw_bytes
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.fitted_transform import inputs_digest
from dfl_unlearn.data.float_labels import all_batches
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.personal_state import tensors_digest
from dfl_unlearn.errors import StoreCorruptError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.simulation.folder.commit_request import FINAL
from dfl_unlearn.simulation.folder.config_and_request_json import (
    config_from_dict,
    request_from_dict,
)
from dfl_unlearn.simulation.folder.cross_platform_tolerance import (
    TOLERANCE,
    loss_distance,
    relative_distance,
)
from dfl_unlearn.simulation.folder.noise_secret import read_rng
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.stored_facts import stored_facts
from dfl_unlearn.simulation.folder.topology_and_history import (
    read_round_metrics,
    read_topology,
)
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.loop import TrainingPlan, train

TRANSFORM = "feature-transform.safetensors"
_PROBES = 16
_RETRAINING_TOLERANCE = 1e-5  # tighter, since it must reveal a few changed samples
_retrained: set[tuple[Path, str, str]] = set()


def transform_tensors(data: PeerData) -> dict[str, Tensor]:
    """Return what a run folder stores about features; no peer's sample enters it."""
    fitted = data.transform
    if fitted is None:
        return {}
    found = {"mean": fitted.mean, "directions": fitted.directions}
    public = not data.test_set_may_be_private and len(data.test)
    found["probe"] = data.test.inputs[:_PROBES] if public else None
    return {name: x.contiguous() for name, x in found.items() if x is not None}


def write_transform(folder: RunFolder, data: PeerData) -> None:
    """Write the fitted transform of the data's features, if there is one."""
    if tensors := transform_tensors(data):
        folder.write_tensors(TRANSFORM, tensors)


def read_transform(folder: RunFolder, known: Mapping[str, Any]) -> dict[str, Tensor]:
    """Read and verify the tensors that the manifest's data entry names, if any."""
    return read_verified_tensors(folder, TRANSFORM, known.get("transform"))


def read_verified_tensors(
    folder: RunFolder, rel: str, digest: str | None
) -> dict[str, Tensor]:
    """Read a file of tensors that must have this digest; None means there is none."""
    if digest is None:
        return {}
    tensors = folder.read_tensors(rel)
    if (found := tensors_digest(tensors)) != digest:
        raise StoreCorruptError(
            f"{folder.root}/{rel}: must have the digest {str(digest)[:16]}..., "
            f"got {str(found)[:16]}...; the file was changed"
        )
    return tensors


def source_fingerprint(data: PeerData) -> str:
    """Return a fingerprint of features in which the raw inputs, if known, stand in."""
    known, batches = data.extractor, all_batches(data)
    assert known is not None
    facts: list[object] = [_raw_inputs_digest(data), known.value, known.source]
    facts += [known.state, *((str(b.inputs.dtype), *b.inputs.shape) for b in batches)]
    digest = sha256(repr(facts).encode())
    arrays = [batch.labels.numpy() for batch in batches]
    for array in (*arrays, data.offsets, data.keep, data.counted):
        digest.update(raw_bytes(array))
    return digest.hexdigest()


def same_features_up_to_rounding(
    folder: RunFolder, manifest: Mapping[str, Any], data: PeerData, model: FlatModel
) -> PeerData | None:
    """Return the features in the run's coordinates, or None if they are not its own."""
    known = manifest["data"]
    source = known.get("source_fingerprint")
    if source is not None and source != source_fingerprint(data):
        return None
    stored = read_transform(folder, known)
    data = aligned_with_stored_transform(folder, known, data)
    if "probe" in stored and _raw_inputs_digest(data):
        off = relative_distance(data.test.inputs[:_PROBES], stored["probe"])
        return data if off <= TOLERANCE else None
    return _verified_by_retraining(folder, manifest, data, model)


def data_before_requests(data: PeerData, requests: list[ResolvedRequest]) -> PeerData:
    """Return the data with the requests' forgotten samples restored."""
    bare = replace(data, dropped=None, vacated=None)
    dropped = ~data.keep
    vacated = data.counted & dropped
    for request in requests:
        others = ~request.mask(bare)
        dropped, vacated = dropped & others, vacated & others
    return replace(
        data,
        dropped=dropped if dropped.any() else None,
        vacated=vacated if vacated.any() else None,
    )


def _raw_inputs_digest(data: PeerData) -> str:
    """Return the digest of the raw inputs; "" if unknown or the features changed."""
    fitted = data.transform
    intact = fitted is not None and fitted.result == inputs_digest(*all_batches(data))
    return fitted.source if fitted is not None and intact else ""


def aligned_with_stored_transform(
    folder: RunFolder, known: Mapping[str, Any], data: PeerData
) -> PeerData:
    """Rotate whitened features onto the stored principal components.

    Their signs, and their order if variances are close, depend on the platform.
    """
    own = None if data.transform is None else data.transform.directions
    directions = read_transform(folder, known).get("directions")
    if own is None or directions is None:
        return data
    if own.shape != directions.shape or torch.equal(own, directions):
        return data
    left, _, right = torch.linalg.svd(
        normalize(own, dim=0).T @ normalize(directions, dim=0)
    )
    return _rotated(data, left @ right)


def _rotated(data: PeerData, rotation: Tensor) -> PeerData:
    """Apply an orthogonal matrix to all whitened features but the constant one."""
    fitted = data.transform
    assert fitted is not None
    assert fitted.directions is not None
    full = torch.block_diag(rotation, rotation.new_ones(1, 1))

    def turned(batch: TensorBatch) -> TensorBatch:
        inputs = (batch.inputs.double() @ full).to(batch.inputs.dtype)
        return TensorBatch(inputs, batch.labels)

    store, test, *own = batches = [turned(batch) for batch in all_batches(data)]
    return replace(
        data,
        store=store,
        test=test,
        own_tests=tuple(own) or None,
        triggered=None if data.triggered is None else turned(data.triggered),
        transform=replace(
            fitted,
            source=_raw_inputs_digest(data),
            result=inputs_digest(*batches),
            directions=fitted.directions @ rotation,
        ),
    )


def _verified_by_retraining(
    folder: RunFolder, manifest: Mapping[str, Any], data: PeerData, model: FlatModel
) -> PeerData | None:
    """Return the data if training on them reproduces the losses and the final state.

    After a committed request only the losses before it can be compared.
    """
    key = folder.root.resolve(), manifest["data"]["fingerprint"], data.fingerprint()
    if key in _retrained:
        return data
    topology = read_topology(folder, {**manifest, "forgotten": []})
    if data.n != topology.n:
        return None
    config = config_from_dict(manifest["training"])
    history = read_round_metrics(folder, config)
    if committed := manifest.get("committed"):
        config = replace(config, rounds=int(committed[0]["round"]))
    requests = [request_from_dict(past) for past in manifest["forgotten"]]
    arithmetic = stored_facts(manifest).arithmetic.to_repeat()

    def trained_on(data: PeerData) -> TrainedRun:
        before = data_before_requests(data, requests)
        inputs, rng = (topology, before, model, config), read_rng(folder, manifest)
        plan = TrainingPlan(*inputs, arithmetic=arithmetic, rng=rng)
        return train(plan, label="verifying features", keeps_record=False)

    run, stored = trained_on(data), _newest_params(folder)
    signs = None if "transform" in manifest["data"] else _flipped_signs(run, stored)
    if signs is not None:
        data = _rotated(data, signs.diag())
        run = trained_on(data)
    distances = [loss_distance(run.history, history)]
    if stored is not None and folder.is_done and not requests:
        distances.append(relative_distance(run.state.params, stored))
    compared = [off for off in distances if off is not None]
    if not compared or max(compared) > _RETRAINING_TOLERANCE:
        return None
    if signs is None:
        _retrained.add(key)
    return data


def _newest_params(folder: RunFolder) -> Tensor | None:
    """Return the final parameters, or else those of the newest checkpoint."""
    if folder.is_done:
        return folder.read_tensors(FINAL)["params"]
    places = sorted(folder.root.glob("ckpt/round-*[0-9]/state.safetensors"))
    if not places:
        return None
    return folder.read_tensors(places[-1].relative_to(folder.root).as_posix())["params"]


def _flipped_signs(run: TrainedRun, stored: Tensor | None) -> Tensor | None:
    """Return -1 for each whitened feature whose stored weights have the opposite sign.

    A model that starts at zero has the same losses for either sign. A difference counts
    only if it far exceeds the typical one, which includes the noise of requests.
    Returns None if no sign differs.
    """
    fitted, params = run.data.transform, run.state.params
    if fitted is None or fitted.directions is None or stored is None:
        return None
    first = next(iter(run.model.segments.values()))
    width = fitted.directions.shape[1] + 1
    if first.shape[-1:] != (width,) or stored.shape != params.shape:
        return None
    weights = slice(first.offset, first.offset + torch.Size(first.shape).numel())
    here, there = (
        x[:, weights].double().mean(0).reshape(-1, width) for x in (params, stored)
    )
    same, opposite = (here - there).norm(dim=0), (here + there).norm(dim=0)
    typical = torch.minimum(same, opposite).median()
    flipped = ((opposite < same) & (same > 6 * typical))[:-1]
    return 1 - 2 * flipped.double() if flipped.any() else None
