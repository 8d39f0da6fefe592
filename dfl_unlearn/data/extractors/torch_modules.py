"""Extractors from torchvision models and from user-supplied modules or functions."""

import copy
from collections.abc import Callable, Iterable, Sequence
from hashlib import sha256
from typing import Any

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn._core.missing_dependency_errors import import_library
from dfl_unlearn._core.torch_deepcopy import detached_attributes
from dfl_unlearn.data.extractors.cache import feature_cache_key
from dfl_unlearn.data.extractors.extraction import extract_batch_features
from dfl_unlearn.data.extractors.image_preprocessing import Preprocessing
from dfl_unlearn.data.extractors.interface import (
    Extractor,
    FeatureOptions,
    Network,
    pool_features,
    summarize_error,
)
from dfl_unlearn.data.extractors.pretrained import (
    load_preprocessing,
    with_preprocessing,
)
from dfl_unlearn.data.formats.document_bytes_and_dates import padded_bytes_to_texts
from dfl_unlearn.errors import MissingDataError, UnknownNameError

TORCHVISION = "torchvision/"


def torchvision_extractor(options: FeatureOptions) -> Extractor:
    """Return the extractor ``torchvision/model[.WEIGHTS]``, minus its last layer."""
    models = import_library("torchvision.models", "this extractor")
    options.only("pixels", "mean", "std", "saw", of="a torchvision model")
    name, _, tag = options.use.removeprefix(TORCHVISION).partition(".")
    known = name in models.list_models(module=models)
    choice = models.get_model_weights(name).__members__ if known else {}
    weights = choice.get(tag or "DEFAULT")
    if weights is None:
        raise UnknownNameError(
            "extractor: must be a classifier of torchvision, got "
            f"{validate.safe_repr(options.use)}; write e.g. torchvision/resnet18, or "
            "torchvision/resnet50.IMAGENET1K_V1"
        )

    def load() -> Network:
        try:
            with torch.random.fork_rng(devices=[]):
                # The first call verifies the download and loads only tensors.
                weights.get_state_dict(
                    progress=options.progress, check_hash=True, weights_only=True
                )
                module = models.get_model(name, weights=weights)
        except Exception as error:  # connection, archive or content errors
            raise MissingDataError(
                f"extractor: the weights of {options.use} must be available, got "
                f"{summarize_error(error)}; download {weights.url} on another machine "
                f"and put it into {torch.hub.get_dir()}/checkpoints"
            ) from error
        last = [
            place
            for place, layer in module.named_modules()
            if isinstance(layer, nn.Linear | nn.Conv2d)
        ][-1]
        module.set_submodule(last, nn.Identity())
        told = weights.transforms()
        own = Preprocessing(
            resize=told.resize_size[0],
            crop=(told.crop_size[0], told.crop_size[-1]),
            bicubic=told.interpolation.value == "bicubic",
            mean=told.mean,
            std=told.std,
        )
        return with_preprocessing(module, own, options)

    # The name of torchvision's weights file contains a prefix of its SHA-256.
    key = feature_cache_key(options, name, weights.url)
    return Extractor(name=options.use, load=load, key=key, again=options)


def custom_extractor(
    given: Callable[..., Any], options: FeatureOptions, probe: Tensor, *, texts: bool
) -> Extractor:
    """Wrap a module or a function as an extractor; a module is copied first.

    A module's output on the samples ``probe`` represents its code in the cache key. A
    function's weights cannot be inspected, so its features are not cached.
    """
    if texts:
        options.only("saw", of="a text encoder")
    options.only("pixels", "mean", "std", "saw", of="a module or a function")
    if isinstance(given, nn.Module):
        given = (
            copy.deepcopy(given, detached_attributes(given))
            .eval()
            .to(options.torch_device())
        )
    steps = None if texts else _saved_preprocessing(given, options, probe.shape[1:])
    if steps is not None:
        bare = given if _is_timm(given) else getattr(given, "base_model", given)
        network = with_preprocessing(bare, steps, options)
    elif texts:
        network = _wrap_text_encoder(given)
    else:
        network = _wrap_tensor_model(given, options)
    key = None
    if isinstance(given, nn.Module) and options.cache is not False:
        numbers = (
            *given.parameters(),
            *given.buffers(),
            extract_batch_features(network, probe),
        )
        key = feature_cache_key(options, repr(given), hash_tensors(numbers))
    own = steps is not None and steps.processor is not None
    return Extractor(
        name=options.use, load=lambda: network, key=key, own_processing=own
    )


def _wrap_text_encoder(given: Callable[..., Any]) -> Network:
    encode = getattr(given, "encode", given)  # as in SentenceTransformer
    return lambda rows: pool_features(
        torch.as_tensor(encode(padded_bytes_to_texts(rows)))
    )


def _is_timm(given: Any) -> bool:
    return bool(getattr(given, "pretrained_cfg", None))


def _saved_preprocessing(
    given: Any, options: FeatureOptions, shape: Sequence[int]
) -> Preprocessing | None:
    """Return the preprocessing of a timm or transformers model; None for others."""
    if _is_timm(given):
        return Preprocessing.from_timm(given.pretrained_cfg, options, shape)
    if getattr(given, "name_or_path", "") and options.mean is None:
        return load_preprocessing(given.name_or_path, options, shape)
    return None


def _wrap_tensor_model(given: Any, options: FeatureOptions) -> Network:
    prepare, device = Preprocessing().with_overrides(options), options.torch_device()
    weights = given.parameters() if isinstance(given, nn.Module) else ()
    dtype = next((each.dtype for each in weights), torch.float32)

    def network(rows: Tensor) -> Tensor:
        rows = rows if prepare == Preprocessing() else prepare(rows)
        return pool_features(given(as_float_inputs(rows, dtype).to(device)))

    return network


def hash_tensors(tensors: Iterable[Tensor]) -> str:
    """Return the SHA-256 of the bytes of tensors."""
    digest = sha256()
    for tensor in tensors:
        flat = tensor.detach().cpu().flatten().contiguous()
        digest.update(flat.view(torch.uint8).numpy().data)
    return digest.hexdigest()
