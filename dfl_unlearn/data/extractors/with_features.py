"""Implementation of ``PeerData.with_features``: replace inputs by their features.

Every constant in a certificate depends on the feature norm, so the norm is enforced
rather than measured. The last feature is a constant that acts as a bias.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from threadpoolctl import threadpool_limits
from torch import Tensor, nn
from torch.nn.functional import normalize, pad

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.data.backdoor_trigger import Backdoor
from dfl_unlearn.data.batch import INPUT_TYPES, TensorBatch
from dfl_unlearn.data.datasets import datasets
from dfl_unlearn.data.extractors import random_features
from dfl_unlearn.data.extractors.cache import FeatureCache, feature_cache_key
from dfl_unlearn.data.extractors.extraction import extract_features, sample_hashes
from dfl_unlearn.data.extractors.interface import Extractor, FeatureOptions, Network
from dfl_unlearn.data.extractors.pretrained import pretrained_extractor
from dfl_unlearn.data.extractors.pretraining_assumptions import extractor_assumption
from dfl_unlearn.data.extractors.torch_modules import (
    TORCHVISION,
    custom_extractor,
    hash_tensors,
    torchvision_extractor,
)
from dfl_unlearn.data.fitted_transform import FittedTransform, inputs_digest
from dfl_unlearn.data.float_labels import all_batches
from dfl_unlearn.data.formats.document_bytes_and_dates import texts_to_padded_bytes
from dfl_unlearn.data.input_layout import require_one_input
from dfl_unlearn.data.joined_peers import DESCRIBED
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.source_row_positions import with_checksums
from dfl_unlearn.errors import DataError, InvalidArgumentError, InvalidTypeError

_TRIGGERED = 2000  # test images to trigger; as many as ``attack-success`` uses
_CONSTANT = 0.125  # the last feature
_PUBLIC_DATASETS = (
    *("breast-cancer", "breast-cancer-unit", "cifar10", "cifar100", "digits"),
    *("digits-unit", "fashion-mnist", "gaussian-classes", "mnist", "svhn"),
)
_FLAT = 1e-5  # relative singular values below this are float32 rounding error


def make_feature_options(extractor: object, given: Mapping[str, Any]) -> FeatureOptions:
    """Build the options of a call, deriving a name for the extractor."""
    if isinstance(extractor, Path):
        name = str(extractor.expanduser().absolute())
    elif isinstance(extractor, str):
        name = extractor
    elif callable(extractor):
        name = getattr(extractor, "__name__", type(extractor).__name__)
    else:
        raise InvalidTypeError(
            "extractor: must be a name, a folder, a module or a function, got "
            f"{validate.safe_repr(extractor)}; give e.g. 'dinov2-small' or 'random'"
        )
    return FeatureOptions.of(name, given)


def replace_with_features(
    data: PeerData,
    options: FeatureOptions,
    *,
    own: Callable[..., Any] | None = None,
    public: Any = None,
    fitted: FittedTransform | None = None,
    reuse_foreign: bool = True,
) -> PeerData:
    """Return the data with its inputs replaced by unit-norm features.

    ``own`` is a module or function to use instead of the one that ``options`` names.
    ``public`` holds inputs that belong to no peer, for centring and whitening.
    ``fitted`` is a stored run's transform, which is used instead of fitting one.
    ``reuse_foreign`` accepts cached features from another device or batch size.
    """
    if data.extractor is not None:
        raise DataError(
            f"data: must hold the raw inputs, got features of {data.extractor.value}; "
            "call with_features only once"
        )
    data = require_one_input(data, "an extractor")
    options.torch_device()
    centre = _inputs_for_centring(data, options, public)
    if centre is not None:
        _check_disjoint_from_peers(data, centre, tests=public is None)
    extractor = _select_extractor(data, options, own)
    if options.pixels is not None:
        extractor = replace(extractor, name=f"{extractor.name}, {options.pixels} px")
    if options.precision != "full":
        extractor = replace(extractor, name=f"{extractor.name}, {options.precision}")
    assumption = extractor_assumption(extractor, options.saw, data.oldest)
    if public is not None:
        assumption = _assume_public_centring(assumption, "user-supplied samples")
    elif centre is not None and data.test_set_may_be_private:
        assumption = _assume_public_centring(
            assumption, "test samples that may be the peers'"
        )
    triggered, backdoor = _backdoored_test_images(data)
    batches = [*all_batches(data), *triggered]
    parts = [batch.inputs for batch in batches] + ([] if centre is None else [centre])
    may_store = options.cache or (public is None and _is_public_dataset(data))
    cache = FeatureCache(
        None if options.cache is False else extractor.key,
        reuse_foreign=reuse_foreign,
        read_only=not may_store,
    )
    features = extract_features(
        extractor, parts, options, texts=data.texts, cache=cache
    )
    centring = None if centre is None else features.pop()
    fitted = fitted or _fit_transform(centring, options.whiten)
    mapped = _unit_ball_map(fitted.mean, fitted.directions)
    store, test, *others = (
        TensorBatch(mapped(x), batch.labels)
        for x, batch in zip(features, batches, strict=True)
    )
    fitted = replace(
        fitted,
        cache_key=extractor.key,
        foreign=cache.saw_foreign,
        ridge_l2=random_features.RIDGE_L2.get(options.use),
        source=inputs_digest(*all_batches(data)),
        result=inputs_digest(store, test, *others[: len(data.own_tests or ())]),
    )
    # A recipe without the option means False; see ``extract_stored_features``.
    resolved = replace(
        extractor.again or options, own_processing=extractor.own_processing or None
    )
    recipe = None
    if data.recipe is not None and extractor.again is not None and public is None:
        recipe = {**data.recipe, "features": resolved.recipe()}
    given = None if public is None else centre
    if (table := data.preprocessing) is not None:
        repeat = partial(replace_with_features, options=options, own=own, public=public)
        table = replace(table, before_features=(data, repeat))
    return replace(
        data,
        store=store,
        test=test,
        backdoor=backdoor,
        triggered=others.pop() if triggered else None,
        own_tests=tuple(others) or None,
        name=f"{data.name} ({extractor.name})",
        feature_bound=None,
        norm_bound=1.0,
        recipe=recipe,
        extractor=assumption,
        feature_map=None if recipe else _feature_map_hash(resolved, own, given),
        texts=False,
        transform=fitted,
        preprocessing=table,
        records=with_checksums(data),
    )


def _is_public_dataset(data: PeerData) -> bool:
    """Return whether all samples come from a built-in public dataset."""
    if data.recipe is None or DESCRIBED in data.recipe:
        return False
    return data.recipe["dataset"] in map(datasets.built_in_name, _PUBLIC_DATASETS)


def _feature_map_hash(
    options: FeatureOptions, own: object, public: Tensor | None
) -> str:
    """Return a hash of the feature map, which depends on no peer's samples."""
    numbers = [] if public is None else [public]
    if isinstance(own, nn.Module):
        numbers += [*own.parameters(), *own.buffers()]
    told = replace(options, cache=True).recipe()
    return feature_cache_key(options, repr(told), hash_tensors(numbers))


def _select_extractor(
    data: PeerData, options: FeatureOptions, own: Callable[..., Any] | None
) -> Extractor:
    rows = data.store.inputs
    if own is not None:
        probe = data.test.inputs if len(data.test) else rows
        return custom_extractor(own, options, probe[:8], texts=data.texts)
    if options.use == "random-conv":
        return random_features.conv_extractor(options, rows, texts=data.texts)
    if options.use == "random":
        if data.texts:
            return random_features.ngram_extractor(options, rows)
        radius, known = data.input_radius(bias=False)
        return random_features.fourier_extractor(
            options, rows, radius if known else None
        )
    if not options.use.startswith(TORCHVISION):
        return pretrained_extractor(options, rows.shape[1:], texts=data.texts)
    if data.texts:
        raise DataError(
            "extractor: must be a text encoder for texts, got "
            f"{validate.safe_repr(options.use)}; use e.g. all-MiniLM-L6-v2"
        )
    return torchvision_extractor(options)


def _inputs_for_centring(
    data: PeerData, options: FeatureOptions, public: Any
) -> Tensor | None:
    """Return the inputs used to centre the features, or None."""
    if public is not None:
        if options.centre is False:
            raise InvalidArgumentError(
                "public: must be None with centre=False, got samples; omit one of "
                "the two"
            )
        return _convert_public_inputs(data, public)
    asked = options.centre or options.whiten is not None
    if asked and not len(data.test):
        raise InvalidArgumentError(
            "public: must be samples to centre by if there is no test set, got None; "
            "give some that belong to no peer, or omit centre and whiten"
        )
    usual = (
        options.centre is None and len(data.test) and not data.test_set_may_be_private
    )
    return data.test.inputs if asked or usual else None


def _convert_public_inputs(data: PeerData, public: Any) -> Tensor:
    """Convert public inputs to the format of the peers' store."""
    shape = tuple(data.store.inputs.shape[1:])
    try:
        if not data.texts:
            rows = torch.asarray(public, copy=True, device="cpu", requires_grad=False)
            if rows.shape[1:] == shape and rows.dtype in INPUT_TYPES and len(rows):
                return rows
        elif not isinstance(public, str) and {type(x) for x in public} == {str}:
            return texts_to_padded_bytes(public)
    except TypeError, ValueError, RuntimeError:
        pass
    needed = (
        "a list of strings" if data.texts else f"an array of samples of shape {shape}"
    )
    raise DataError(
        f"public: must be {needed}, got {validate.safe_repr(public)}; give inputs like "
        "the peers', without labels"
    )


def _check_disjoint_from_peers(data: PeerData, rows: Tensor, *, tests: bool) -> None:
    """Reject public samples that a peer also holds.

    Lowering the certificate's status instead would leak information about that sample.
    """
    public = _dtype_independent_hashes(rows, data.texts)
    own = () if tests else data.own_tests or ()
    if any(
        public & _dtype_independent_hashes(each.inputs, data.texts)
        for each in (data.store, *own)
    ):
        raise DataError(
            f"{'test' if tests else 'public'}: must hold no sample of a peer, since "
            "it is used to centre the features, got one that a peer has too; remove "
            "such samples, or set centre=False"
        )


def _dtype_independent_hashes(rows: Tensor, texts: bool) -> set[bytes]:
    """Return sample hashes that do not depend on the dtype."""
    if texts:
        return set(sample_hashes(rows, texts))
    parts = (
        as_float_inputs(x, torch.float32) + 0.0 for x in rows.split(1024)
    )  # no -0.0
    return {key for part in parts for key in sample_hashes(part, texts)}


def _assume_public_centring(known: Assumption, rows: str) -> Assumption:
    note = (
        f"the features are centred by {rows}, and the guarantee assumes that these "
        "are public"
    )
    return replace(known, source="assumed", note=f"{known.note}; {note}")


def _backdoored_test_images(
    data: PeerData,
) -> tuple[list[TensorBatch], Backdoor | None]:
    """Return triggered test images; a trigger cannot be applied to features later.

    Those of several backdoors form one batch, in which the result locates each.
    """
    if data.backdoor is None:
        return [], None
    images, labels, located = [], [], []
    start = 0
    for backdoor in data.backdoor.several or (data.backdoor,):
        index = torch.nonzero(data.test.labels != backdoor.target)[:, 0]
        if len(index) > _TRIGGERED:
            index = index[torch.arange(_TRIGGERED) * len(index) // _TRIGGERED]
        images.append(backdoor.trigger.apply(data.test.inputs[index]))
        labels.append(data.test.labels[index])
        located.append(replace(backdoor, triggered_rows=(start, start + len(index))))
        start += len(index)
    batch = TensorBatch(torch.cat(images), torch.cat(labels))
    several = tuple(located) if data.backdoor.several else ()
    return [batch], replace(data.backdoor, several=several)


def _fit_transform(public: Tensor | None, whiten: int | None) -> FittedTransform:
    """Return the mean of the features ``public``, and ``whiten`` principal components.

    None disables either step.
    """
    mean, directions = None, None
    if public is not None:
        # NumPy sums in the same order for any number of threads.
        mean = torch.from_numpy(public.double().numpy().mean(axis=0))
        if whiten is not None:
            directions = _whitening_matrix(public.double() - mean, whiten)
    return FittedTransform(mean=mean, directions=directions)


def _unit_ball_map(mean: Tensor | None, directions: Tensor | None) -> Network:
    """Return a map from features ``(R, K)`` to float64 vectors of norm at most 1."""

    def mapped(features: Tensor) -> Tensor:
        x = features.double() if mean is None else features.double() - mean
        if directions is not None:
            # OpenBLAS raises the flag by chance; a NaN stays in the product.
            with (
                threadpool_limits(1),
                np.errstate(invalid="ignore"),
            ):  # stored runs must reproduce bitwise
                x = torch.from_numpy(x.numpy() @ directions.numpy())
        x = normalize(x, dim=1, eps=1e-300).mul_(math.sqrt(1 - _CONSTANT**2))
        return pad(x, (0, 1), value=_CONSTANT)

    return mapped


def _whitening_matrix(centred: Tensor, count: int) -> Tensor:
    """Return the ``(K, count)`` PCA whitening matrix of centred features."""
    with threadpool_limits(1):
        _, spread, directions = np.linalg.svd(centred.numpy(), full_matrices=False)
    rank = int((spread > _FLAT * spread[0]).sum())
    if count > rank:
        raise InvalidArgumentError(
            f"whiten: must be at most {rank}, the rank of the {len(centred)} centred "
            f"public samples, got {count}; keep fewer, or give more samples as public="
        )
    return torch.from_numpy(directions[:count].T / spread[:count])
