"""Lookup of a pretrained model in a local folder or on the model hub."""

import hashlib
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.missing_dependency_errors import install_command
from dfl_unlearn.data.extractors.interface import FeatureOptions, summarize_error
from dfl_unlearn.errors import DependencyError, MissingDataError, UnknownNameError

SHORT_NAMES = {
    "dinov2-small": "facebook/dinov2-small",
    "dinov2-base": "facebook/dinov2-base",
    "resnet18": "timm/resnet18.a1_in1k",
    "resnet50": "timm/resnet50.a1_in1k",
    "all-MiniLM-L6-v2": "sentence-transformers/all-MiniLM-L6-v2",
}

_WEIGHTS = "model*.safetensors"
_LAYERS = ("*_Dense", "*_LayerNorm")  # folders of a sentence encoder's other weights
_SETTINGS = ("*.json", "*.txt", "*.model")  # neither code nor pickles
_HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*")
_COMMIT = re.compile(r"[0-9a-f]{40}")


def import_features_library(name: str) -> Any:
    """Import a library of the ``features`` extra."""
    try:
        return import_module(name)
    except ImportError as error:
        raise DependencyError(
            f"{name}: must be installed for this extractor, got "
            f"{summarize_error(error)}; {install_command('features')}, or use "
            "with_features('random')"
        ) from error


def locate_model(options: FeatureOptions) -> tuple[Path, FeatureOptions]:
    """Return a model's folder, and options pinned to its absolute path or revision."""
    name = SHORT_NAMES.get(options.use, options.use)
    folder = Path(name).expanduser()
    if name and folder.is_dir():
        folder = folder.resolve()
        again = replace(options, use=str(folder), revision=None)
    elif _HUB_NAME.fullmatch(name):
        folder = _download_model(name, options)
        again = replace(options, revision=folder.name)
    else:
        raise UnknownNameError(
            f"extractor: must be random, {', '.join(SHORT_NAMES)}, owner/model on the "
            "model hub, timm/model, torchvision/model or an existing folder, got "
            f"{validate.safe_repr(options.use)}; check the name or the path"
        )
    if not _has_model(folder):
        raise MissingDataError(
            "extractor: must have config.json and model.safetensors, got "
            f"{validate.strip_control_chars(name)} without them; save the model with "
            "save_pretrained (pickled weights can run code and are not opened)"
        )
    return folder, again


def model_digests(folder: Path) -> tuple[str, str]:
    """Return the SHA-256 of a model's weights and of its configuration files."""
    patterns = (*_SETTINGS, "*_Pooling/config.json")
    settings = [path for each in patterns for path in folder.glob(each)]
    return hash_files(list(folder.glob(_WEIGHTS))), hash_files(settings)


def hash_files(paths: list[Path]) -> str:
    """Return the SHA-256 of the files' contents, in the order of their paths."""
    digest = hashlib.sha256()
    for path in sorted(paths):
        with path.open("rb") as file:
            hashlib.file_digest(file, lambda: digest)
    return digest.hexdigest()


def _has_model(folder: Path) -> bool:
    return (folder / "config.json").is_file() and any(folder.glob(_WEIGHTS))


@contextmanager
def _toggle_hub_progress_bars(shown: bool) -> Iterator[None]:
    """Temporarily hide the hub's progress bars unless ``shown`` is true."""
    utils = import_features_library("huggingface_hub.utils")
    hidden = not shown and not utils.are_progress_bars_disabled()
    if hidden:
        utils.disable_progress_bars()
    try:
        yield
    finally:
        if hidden:
            utils.enable_progress_bars()


def _download_model(name: str, options: FeatureOptions) -> Path:
    """Return the local snapshot of a hub model, downloading missing files."""
    download = import_features_library("huggingface_hub").snapshot_download
    revision, progress = options.revision, options.progress
    layers = () if options.own_processing is False else _LAYERS
    wanted = {
        "revision": revision,
        "allow_patterns": [_WEIGHTS, *_SETTINGS, *(f"{x}/{_WEIGHTS}" for x in layers)],
        "ignore_patterns": ["onnx/*", "openvino/*"],
    }
    with suppress(OSError, ValueError):
        folder = Path(download(name, local_files_only=True, **wanted))
        parts = [part for pattern in layers for part in folder.glob(pattern)]
        if _has_model(folder) and all(any(part.glob(_WEIGHTS)) for part in parts):
            if _COMMIT.fullmatch(revision or ""):  # a commit is immutable
                return folder
            progress = False
    try:
        with _toggle_hub_progress_bars(progress):
            return Path(download(name, **wanted))
    except Exception as error:  # HTTP libraries raise their own exception types
        short = name.partition("/")[2]
        raise MissingDataError(
            f"extractor: {name} must come from the model hub, got "
            f"{type(error).__name__}; check the name, or use a local folder: run `hf "
            f"download {name} --local-dir {short}` on a machine that reaches the hub, "
            f"copy the folder here and give './{short}' as the extractor. The "
            "extractor 'random' needs no download"
        ) from error
