"""Extractors from torchvision models and from user-supplied modules or functions."""

import copy
from collections.abc import Callable, Iterable
from hashlib import sha256
from typing import Any

import torch
from torch import Tensor, nn

from dfl_unlearn._base import validate
from dfl_unlearn._base.arrays import as_features
from dfl_unlearn.data.extractors.cache import key_of
from dfl_unlearn.data.extractors.contract import (
    Extractor,
    FeatureOptions,
    Network,
    brief,
    pooled,
)
from dfl_unlearn.data.extractors.extraction import applied
from dfl_unlearn.data.extractors.images import Preprocessing
from dfl_unlearn.data.extractors.pretrained import on_images, preprocessing_of
from dfl_unlearn.data.formats.texts import unpacked
from dfl_unlearn.errors import MissingDataError, UnknownNameError

TORCHVISION = "torchvision/"


def of_torchvision(options: FeatureOptions) -> Extractor:
    """Return the extractor ``torchvision/model[.WEIGHTS]``, minus its last layer."""
    from torchvision import models

    options.only("pixels", "mean", "std", "saw", of="a torchvision model")
    name, _, tag = options.use.removeprefix(TORCHVISION).partition(".")
    known = name in models.list_models(module=models)
    choice = models.get_model_weights(name).__members__ if known else {}
    weights = choice.get(tag or "DEFAULT")
    if weights is None:
        raise UnknownNameError(
            "extractor: must be a classifier of torchvision, got "
            f"{validate.show(options.use)}; write e.g. torchvision/resnet18, or "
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
                f"{brief(error)}; download {weights.url} on another machine and put "
                f"it into {torch.hub.get_dir()}/checkpoints"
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
        return on_images(module, own, options)

    # The name of torchvision's weights file contains a prefix of its SHA-256.
    key = key_of(options, name, weights.url)
    return Extractor(name=options.use, load=load, key=key, again=options)


def of_user(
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
        given = copy.deepcopy(given).eval().to(options.torch_device())
    network = _for_texts(given) if texts else _for_numbers(given, options)
    key = None
    if isinstance(given, nn.Module) and options.cache:
        numbers = (*given.parameters(), *given.buffers(), applied(network, probe))
        key = key_of(options, repr(given), digest_of(numbers))
    return Extractor(name=options.use, load=lambda: network, key=key)


def _for_texts(given: Callable[..., Any]) -> Network:
    encode = getattr(given, "encode", given)  # as in SentenceTransformer
    return lambda rows: pooled(torch.as_tensor(encode(unpacked(rows))))


def _for_numbers(given: Any, options: FeatureOptions) -> Network:
    if getattr(given, "pretrained_cfg", None):
        return on_images(given, Preprocessing.of_timm(given.pretrained_cfg), options)
    if getattr(given, "name_or_path", "") and options.mean is None:
        own = preprocessing_of(given.name_or_path)
        return on_images(given.base_model, own, options)
    prepare, device = Preprocessing().changed_by(options), options.torch_device()
    weights = given.parameters() if isinstance(given, nn.Module) else ()
    dtype = next((each.dtype for each in weights), torch.float32)

    def network(rows: Tensor) -> Tensor:
        rows = rows if prepare == Preprocessing() else prepare(rows)
        return pooled(given(as_features(rows, dtype).to(device)))

    return network


def digest_of(tensors: Iterable[Tensor]) -> str:
    """Return the SHA-256 of the bytes of tensors."""
    digest = sha256()
    for tensor in tensors:
        flat = tensor.detach().cpu().flatten().contiguous()
        digest.update(flat.view(torch.uint8).numpy().data)
    return digest.hexdigest()
