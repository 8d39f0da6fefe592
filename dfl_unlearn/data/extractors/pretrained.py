"""Extractors from transformers, sentence-transformers and timm model folders."""

import inspect
import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from dfl_unlearn._base import validate
from dfl_unlearn.data.extractors.cache import key_of
from dfl_unlearn.data.extractors.contract import (
    Extractor,
    FeatureOptions,
    Network,
    brief,
    pooled,
)
from dfl_unlearn.data.extractors.hub import digests, library, located
from dfl_unlearn.data.extractors.images import Preprocessing
from dfl_unlearn.data.formats.texts import unpacked
from dfl_unlearn.errors import DataError, DflUnlearnError, InputFileError

_LOCAL = {"local_files_only": True, "trust_remote_code": False}
_MOST_TOKENS = 512
_POOLINGS: dict[str, Network] = {
    "mean": lambda tokens: tokens.mean(0),
    "cls": lambda tokens: tokens[0],
    "max": lambda tokens: tokens.amax(0),
    "lasttoken": lambda tokens: tokens[-1],
}


def pretrained(options: FeatureOptions, *, texts: bool) -> Extractor:
    """Return the extractor for a model folder or a name on the model hub."""
    if texts:
        options.only("revision", "saw", of="a text encoder")
    options.only("pixels", "mean", "std", "revision", "saw", of="a pretrained model")
    folder, again = located(options)
    name = validate.clean(Path(again.use).name)
    with _reading(name):
        weights, settings = digests(folder)
        of_timm = "pretrained_cfg" in _json(folder / "config.json", {})
    if texts == (of_timm or (folder / "preprocessor_config.json").is_file()):
        raise DataError(
            f"extractor: must be a text encoder for texts, got {name}, which takes "
            "images; use e.g. all-MiniLM-L6-v2"
            if texts
            else f"extractor: must take images, got {name}, which has no "
            "preprocessor_config.json; save its image processor in the same "
            "folder, or for a text encoder load documents with "
            "PeerData.from_table(..., text=...)"
        )

    def load() -> Network:
        read = _for_texts if texts else _of_timm if of_timm else _for_images
        with _reading(name), torch.random.fork_rng(devices=[]):
            return read(folder, options)

    return Extractor(
        name=name,
        load=load,
        key=key_of(options, weights, settings),
        weights=weights,
        again=again,
    )


def on_images(module: Any, own: Preprocessing, options: FeatureOptions) -> Network:
    """Compose a module with its preprocessing; the module is modified in place."""
    device, prepare = options.torch_device(), own.changed_by(options)
    module = getattr(module, "vision_model", module).eval().to(device, torch.float32)
    any_size = "interpolate_pos_encoding"
    takes = inspect.signature(module.forward).parameters
    more = {any_size: True} if any_size in takes else {}
    return lambda rows: pooled(module(prepare(rows.to(device)), **more))


def preprocessing_of(place: str | Path) -> Preprocessing:
    """Return the preprocessing saved with a transformers model."""
    with _reading(validate.clean(str(place))), _quiet() as transformers:
        found = transformers.AutoImageProcessor.from_pretrained(
            place, trust_remote_code=False
        )
        return Preprocessing.of_transformers(found.to_dict())


def _for_images(folder: Path, options: FeatureOptions) -> Network:
    return on_images(_model(folder), preprocessing_of(folder), options)


def _of_timm(folder: Path, options: FeatureOptions) -> Network:
    if not (folder / "model.safetensors").is_file():  # timm would look for a pickle
        raise FileNotFoundError("model.safetensors")
    told = _json(folder / "config.json", {})["pretrained_cfg"]
    resized = options.pixels is not None and told.get("fixed_input_size")
    module = library("timm").create_model(
        f"local-dir:{folder}",
        pretrained=True,
        num_classes=0,
        **({"img_size": options.pixels} if resized else {}),
    )
    return on_images(module, Preprocessing.of_timm(told), options)


def _for_texts(folder: Path, options: FeatureOptions) -> Network:
    device = options.torch_device()
    module = _model(folder).to(device)
    if getattr(module.config, "is_encoder_decoder", False):
        module = module.get_encoder()
    with _quiet() as transformers:
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, **_LOCAL)
    if len(tokenizer) <= len(tokenizer.all_special_ids):
        raise FileNotFoundError("the tokenizer has no vocabulary")
    most = _json(folder / "sentence_bert_config.json", {}).get("max_seq_length") or min(
        tokenizer.model_max_length,
        getattr(module.config, "max_position_embeddings", _MOST_TOKENS),
        _MOST_TOKENS,
    )
    pooling = _pooling(folder)

    def network(rows: Tensor) -> Tensor:
        ids = tokenizer(unpacked(rows), truncation=True, max_length=most)["input_ids"]
        found = []
        # One document at a time: with padding, rounding would depend on the others.
        for each in ids:
            given = torch.tensor([each], device=device)
            found.append(_POOLINGS[pooling](module(given).last_hidden_state[0]))
        return torch.stack(found)

    return network


def _pooling(folder: Path) -> str:
    """Return the token pooling mode of a sentence encoder; the default is the mean."""
    told = _json(folder / "1_Pooling" / "config.json", {})
    asked = [key for key, value in told.items() if value is True]
    asked.append(f"pooling_mode_{told.get('pooling_mode')}")
    for name in _POOLINGS:
        if any(key.startswith(f"pooling_mode_{name}") for key in asked):
            return name
    return "mean"


def _model(folder: Path) -> Any:
    """Load a transformers model, rejecting it if weights that are used are missing."""
    with _quiet() as transformers:
        module, told = transformers.AutoModel.from_pretrained(
            folder,
            use_safetensors=True,
            dtype=torch.float32,
            output_loading_info=True,
            **_LOCAL,
        )
    unused = ("pooler", "num_batches_tracked")
    for key in sorted(told["missing_keys"]):
        if not any(word in key for word in unused):
            raise ValueError(f"no weights for {key}")
    return module.eval()


def _json(path: Path, otherwise: Any) -> Any:
    return json.loads(path.read_text("utf-8")) if path.is_file() else otherwise


@contextmanager
def _quiet() -> Iterator[Any]:
    """Yield transformers with its progress bars and warnings switched off."""
    transformers = library("transformers")
    log = transformers.logging
    level, bars = log.get_verbosity(), log.is_progress_bar_enabled()
    log.set_verbosity_error()
    log.disable_progress_bar()
    try:
        yield transformers
    finally:
        log.set_verbosity(level)
        if bars:
            log.enable_progress_bar()


@contextmanager
def _reading(name: str) -> Iterator[None]:
    try:
        yield
    except DflUnlearnError:
        raise
    except Exception as error:  # the libraries raise many classes on damaged files
        raise InputFileError(
            f"extractor: {name} must be a complete transformers or timm model with "
            f"its image processor or tokenizer, got {brief(error)}; download or save "
            "it again"
        ) from error
