"""Implementation of ``PeerData.with_features``: replace inputs by their features."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from dfl_unlearn._base import validate
from dfl_unlearn._base.arrays import as_features
from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.data.batch import INPUT_TYPES, TensorBatch
from dfl_unlearn.data.extractors import drawn
from dfl_unlearn.data.extractors.cache import key_of
from dfl_unlearn.data.extractors.contract import Extractor, FeatureOptions
from dfl_unlearn.data.extractors.extraction import extracted, row_keys
from dfl_unlearn.data.extractors.modules import (
    TORCHVISION,
    digest_of,
    of_torchvision,
    of_user,
)
from dfl_unlearn.data.extractors.pretrained import pretrained
from dfl_unlearn.data.extractors.seen import seen
from dfl_unlearn.data.extractors.unit_rows import unit_rows
from dfl_unlearn.data.formats.texts import packed
from dfl_unlearn.data.peers import PeerData
from dfl_unlearn.errors import DataError, InvalidArgumentError, InvalidTypeError

_TRIGGERED = 2000  # test images to trigger; as many as ``attack-success`` uses


def options_for(extractor: object, given: Mapping[str, Any]) -> FeatureOptions:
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
            f"{validate.show(extractor)}; give e.g. 'dinov2-small' or 'random'"
        )
    return FeatureOptions.of(name, given)


def on_features(
    data: PeerData,
    options: FeatureOptions,
    *,
    own: Callable[..., Any] | None = None,
    public: Any = None,
) -> PeerData:
    """Return the data with its inputs replaced by unit-norm features.

    ``own`` is a module or function to use instead of the one that ``options`` names.
    ``public`` holds inputs that belong to no peer, for centring and whitening.
    """
    if data.extractor is not None:
        raise DataError(
            f"data: must hold the raw inputs, got features of {data.extractor.value}; "
            "call with_features only once"
        )
    options.torch_device()
    centre = _centre(data, options, public)
    if centre is not None:
        _check_apart(data, centre, tests=public is None)
    extractor = _extractor(data, options, own)
    if options.pixels is not None:
        extractor = replace(extractor, name=f"{extractor.name}, {options.pixels} px")
    assumption = seen(extractor, options.saw, data.oldest)
    if public is not None:
        assumption = _centred_on_trust(assumption, "user-supplied samples")
    elif centre is not None and _tests_are_owned(data):
        assumption = _centred_on_trust(
            assumption, "test samples that may be the peers'"
        )
    triggered = _triggered(data)
    batches = [data.store, data.test, *(data.own_tests or ()), *triggered]
    parts = [batch.inputs for batch in batches] + ([] if centre is None else [centre])
    features = extracted(extractor, parts, options, texts=data.texts)
    mapped = unit_rows(None if centre is None else features.pop(), options.whiten)
    store, test, *others = (
        TensorBatch(mapped(x), batch.labels)
        for x, batch in zip(features, batches, strict=True)
    )
    recipe = None
    if data.recipe is not None and extractor.again is not None and public is None:
        recipe = {**data.recipe, "features": extractor.again.recipe()}
    given = None if public is None else centre
    return replace(
        data,
        store=store,
        test=test,
        triggered=others.pop() if triggered else None,
        own_tests=tuple(others) or None,
        name=f"{data.name} ({extractor.name})",
        feature_bound=None,
        norm_bound=1.0,
        recipe=recipe,
        extractor=assumption,
        feature_map=None if recipe else _map(extractor.again or options, own, given),
        texts=False,
    )


def _map(options: FeatureOptions, own: object, public: Tensor | None) -> str:
    """Return a hash of the feature map, which depends on no peer's samples."""
    numbers = [] if public is None else [public]
    if isinstance(own, nn.Module):
        numbers += [*own.parameters(), *own.buffers()]
    told = replace(options, cache=True).recipe()
    return key_of(options, repr(told), digest_of(numbers))


def _extractor(
    data: PeerData, options: FeatureOptions, own: Callable[..., Any] | None
) -> Extractor:
    rows = data.store.inputs
    if own is not None:
        probe = data.test.inputs if len(data.test) else rows
        return of_user(own, options, probe[:8], texts=data.texts)
    if options.use == "random":
        if data.texts:
            return drawn.of_texts(options, rows)
        radius, known = data.input_radius(bias=False)
        return drawn.of_numbers(options, rows, radius if known else None)
    if not options.use.startswith(TORCHVISION):
        return pretrained(options, texts=data.texts)
    if data.texts:
        raise DataError(
            "extractor: must be a text encoder for texts, got "
            f"{validate.show(options.use)}; use e.g. all-MiniLM-L6-v2"
        )
    return of_torchvision(options)


def _centre(data: PeerData, options: FeatureOptions, public: Any) -> Tensor | None:
    """Return the inputs used to centre the features, or None."""
    if public is not None:
        if options.centre is False:
            raise InvalidArgumentError(
                "public: must be None with centre=False, got samples; omit one of "
                "the two"
            )
        return _public_rows(data, public)
    asked = options.centre or options.whiten is not None
    if asked and not len(data.test):
        raise InvalidArgumentError(
            "public: must be samples to centre by if there is no test set, got None; "
            "give some that belong to no peer, or omit centre and whiten"
        )
    usual = options.centre is None and len(data.test) and not _tests_are_owned(data)
    return data.test.inputs if asked or usual else None


def _public_rows(data: PeerData, public: Any) -> Tensor:
    """Convert public inputs to the format of the peers' store."""
    shape = tuple(data.store.inputs.shape[1:])
    try:
        if not data.texts:
            rows = torch.asarray(public, copy=True, device="cpu", requires_grad=False)
            if rows.shape[1:] == shape and rows.dtype in INPUT_TYPES and len(rows):
                return rows
        elif not isinstance(public, str) and {type(x) for x in public} == {str}:
            return packed(public)
    except (TypeError, ValueError, RuntimeError):
        pass
    needed = (
        "a list of strings" if data.texts else f"an array of samples of shape {shape}"
    )
    raise DataError(
        f"public: must be {needed}, got {validate.show(public)}; give inputs like the "
        "peers', without labels"
    )


def _tests_are_owned(data: PeerData) -> bool:
    """Return whether test samples may belong to a peer, and so be forgotten."""
    return data.own_tests is not None or data.peer_names is not None


def _check_apart(data: PeerData, rows: Tensor, *, tests: bool) -> None:
    """Reject public samples that a peer also holds.

    Lowering the certificate's status instead would leak information about that sample.
    """
    public = _contents(rows, data.texts)
    own = () if tests else data.own_tests or ()
    if any(public & _contents(each.inputs, data.texts) for each in (data.store, *own)):
        raise DataError(
            f"{'test' if tests else 'public'}: must hold no sample of a peer, since "
            "it is used to centre the features, got one that a peer has too; remove "
            "such samples, or set centre=False"
        )


def _contents(rows: Tensor, texts: bool) -> set[bytes]:
    """Return sample hashes that do not depend on the dtype."""
    if texts:
        return set(row_keys(rows, texts))
    parts = (as_features(x, torch.float32) + 0.0 for x in rows.split(1024))  # no -0.0
    return {key for part in parts for key in row_keys(part, texts)}


def _centred_on_trust(known: Assumption, rows: str) -> Assumption:
    note = (
        f"the features are centred by {rows}, and the guarantee assumes that these "
        "are public"
    )
    return replace(known, source="assumed", note=f"{known.note}; {note}")


def _triggered(data: PeerData) -> list[TensorBatch]:
    """Return triggered test images; a trigger cannot be applied to features later."""
    if data.backdoor is None:
        return []
    index = torch.nonzero(data.test.labels != data.backdoor.target)[:, 0]
    if len(index) > _TRIGGERED:
        index = index[torch.arange(_TRIGGERED) * len(index) // _TRIGGERED]
    images = data.backdoor.trigger.apply(data.test.inputs[index])
    return [TensorBatch(images, data.test.labels[index])]
