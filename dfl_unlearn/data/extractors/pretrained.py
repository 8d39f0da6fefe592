"""Extractors from transformers, sentence-transformers and timm model folders."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.signatures import signature
from dfl_unlearn.data.extractors.cache import feature_cache_key
from dfl_unlearn.data.extractors.hub_model_lookup import (
    hash_files,
    import_features_library,
    locate_model,
    model_digests,
)
from dfl_unlearn.data.extractors.image_preprocessing import Preprocessing
from dfl_unlearn.data.extractors.interface import (
    Extractor,
    FeatureOptions,
    Network,
    pool_features,
    summarize_error,
)
from dfl_unlearn.data.extractors.sentence_modules import SentenceModules, read_json
from dfl_unlearn.data.formats.document_bytes_and_dates import padded_bytes_to_texts
from dfl_unlearn.errors import DataError, DflUnlearnError, InputFileError

_LOCAL = {"local_files_only": True, "trust_remote_code": False}
_MOST_TOKENS = 512


def pretrained_extractor(
    options: FeatureOptions, shape: Sequence[int], *, texts: bool
) -> Extractor:
    """Return the extractor for a model folder or a name on the model hub.

    ``shape`` is that of one stored sample.
    """
    if texts:
        options.only("revision", "saw", of="a text encoder")
    options.only("pixels", "mean", "std", "revision", "saw", of="a pretrained model")
    folder, again = locate_model(options)
    name = validate.strip_control_chars(Path(again.use).name)
    with _convert_load_errors(name):
        weights, settings = model_digests(folder)
        of_timm = "pretrained_cfg" in read_json(folder / "config.json", {})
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

    parts: list[str] = []  # what the cache key needs besides weights and settings
    with _convert_load_errors(name):
        if texts:
            modules, own = _sentence_modules(folder, options)
            read = partial(_load_text_encoder, folder, options, modules)
            if own:
                parts = [
                    repr(modules.pooling),
                    hash_files(modules.files("config.json")),
                ]
            if more := modules.files("model.safetensors"):
                # These may be younger than the transformer's weights.
                weights = sha256((weights + hash_files(more)).encode()).hexdigest()
        else:
            steps = cache(partial(_image_steps, folder, options, shape, of_timm))
            own = options.own_processing is not False and bool(steps().processor)
            read = partial(_load_image_encoder, folder, options, steps, of_timm)
            parts = ["own processor"] if own else []

    def load() -> Network:
        with _convert_load_errors(name), torch.random.fork_rng(devices=[]):
            return read()

    return Extractor(
        name=name,
        load=load,
        key=feature_cache_key(options, weights, settings, *parts),
        weights=weights,
        again=again,
        own_processing=own,
    )


def with_preprocessing(
    module: Any, own: Preprocessing, options: FeatureOptions
) -> Network:
    """Compose a module with its preprocessing; the module is modified in place."""
    device, prepare = options.torch_device(), own.with_overrides(options)
    module = getattr(module, "vision_model", module).eval().to(device, torch.float32)
    any_size = "interpolate_pos_encoding"
    takes = signature(module.forward).parameters
    more = {any_size: True} if any_size in takes else {}
    return lambda rows: pool_features(module(prepare(rows.to(device)), **more))


def load_preprocessing(
    place: str | Path, options: FeatureOptions, shape: Sequence[int]
) -> Preprocessing:
    """Return the preprocessing saved with a transformers model, for such inputs."""
    with (
        _convert_load_errors(validate.strip_control_chars(str(place))),
        _quiet_transformers() as transformers,
    ):
        found = transformers.AutoImageProcessor.from_pretrained(
            place, trust_remote_code=False
        )
        return Preprocessing.of_transformers(found.to_dict(), options, shape)


def _image_steps(
    folder: Path, options: FeatureOptions, shape: Sequence[int], of_timm: bool
) -> Preprocessing:
    if not of_timm:
        return load_preprocessing(folder, options, shape)
    told = read_json(folder / "config.json", {})["pretrained_cfg"]
    return Preprocessing.from_timm(told, options, shape)


def _load_image_encoder(
    folder: Path,
    options: FeatureOptions,
    steps: Callable[[], Preprocessing],
    of_timm: bool,
) -> Network:
    module = _load_timm_model(folder, options) if of_timm else _load_model(folder)
    return with_preprocessing(module, steps(), options)


def _load_timm_model(folder: Path, options: FeatureOptions) -> Any:
    if not (folder / "model.safetensors").is_file():  # timm would look for a pickle
        raise FileNotFoundError("model.safetensors")
    told = read_json(folder / "config.json", {})["pretrained_cfg"]
    resized = options.pixels is not None and told.get("fixed_input_size")
    return import_features_library("timm").create_model(
        f"local-dir:{folder}",
        pretrained=True,
        num_classes=0,
        **({"img_size": options.pixels} if resized else {}),
    )


def _sentence_modules(
    folder: Path, options: FeatureOptions
) -> tuple[SentenceModules, bool]:
    """Return the modules to apply, and the resolved option ``own_processing``."""
    basic = SentenceModules.basic(folder)
    if options.own_processing is False:
        return basic, False
    own = SentenceModules.read(folder)
    if options.own_processing is None and own.only_scales(basic):
        return basic, False
    return own, True


def _load_text_encoder(
    folder: Path, options: FeatureOptions, modules: SentenceModules
) -> Network:
    device = options.torch_device()
    module = _load_model(folder).to(device)
    if getattr(module.config, "is_encoder_decoder", False):
        module = module.get_encoder()
    with _quiet_transformers() as transformers:
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, **_LOCAL)
    if len(tokenizer) <= len(tokenizer.all_special_ids):
        raise FileNotFoundError("the tokenizer has no vocabulary")
    most = read_json(folder / "sentence_bert_config.json", {}).get(
        "max_seq_length"
    ) or min(
        tokenizer.model_max_length,
        getattr(module.config, "max_position_embeddings", _MOST_TOKENS),
        _MOST_TOKENS,
    )
    embed = modules.load(device)

    def network(rows: Tensor) -> Tensor:
        texts = list(map(modules.prepare, padded_bytes_to_texts(rows)))
        ids = tokenizer(texts, truncation=True, max_length=most)["input_ids"]
        found = []
        # One document at a time: with padding, rounding would depend on the others.
        for each in ids:
            given = torch.tensor([each], device=device)
            found.append(embed(module(given).last_hidden_state[0]))
        return torch.stack(found)

    return network


def _load_model(folder: Path) -> Any:
    """Load a transformers model, rejecting it if weights that are used are missing."""
    with _quiet_transformers() as transformers:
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


@contextmanager
def _quiet_transformers() -> Iterator[Any]:
    """Yield transformers with its progress bars and warnings switched off."""
    transformers = import_features_library("transformers")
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
def _convert_load_errors(name: str) -> Iterator[None]:
    try:
        yield
    except DflUnlearnError:
        raise
    except Exception as error:  # the libraries raise many classes on damaged files
        raise InputFileError(
            f"extractor: {name} must be a complete transformers or timm model with its "
            f"image processor or tokenizer, got {summarize_error(error)}; download or "
            "save it again"
        ) from error
