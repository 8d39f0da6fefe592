"""Causal language models from a folder or the model hub."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import torch
from torch import nn

from dfl_unlearn._core import validate
from dfl_unlearn.errors import (
    DependencyError,
    DflUnlearnError,
    InputFileError,
    InvalidArgumentError,
    MissingDataError,
)
from dfl_unlearn.language.dependencies import check_installed
from dfl_unlearn.language.texts import Encoder


@dataclass(frozen=True, kw_only=True)
class ModelSpec:
    """The location of a pretrained language model.

    Attributes:
        source: ``path`` for a local folder; ``hub`` for the model hub, the only source
            that accesses the internet.
        name: The folder, or the model's id.
        dtype: dtype of the frozen weights.
        revision: A branch, tag or commit on the hub; None is the main branch.
    """

    source: Literal["path", "hub"] = "path"
    name: str
    dtype: Literal["float32", "bfloat16"] = "float32"
    revision: str | None = None

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.one_of(("path", "hub"), source=self.source)
        validate.one_of(("float32", "bfloat16"), dtype=self.dtype)
        if self.revision is None:
            return
        got = validate.safe_repr(self.revision)
        if not isinstance(self.revision, str) or not self.revision.strip():
            raise InvalidArgumentError(
                f"revision: must be the name of a branch, tag or commit, got {got}; "
                "leave it out for the main branch"
            )
        if self.source == "path":
            raise InvalidArgumentError(
                f"revision: must be left out for a folder, got {got}; to load from "
                "the model hub, use source='hub' (--hub)"
            )


def as_spec(spec: ModelSpec | str | Path) -> ModelSpec:
    """Return what a folder or a name stands for; see ``load_network``."""
    validate.of_type((ModelSpec, str, Path), spec=spec)
    if isinstance(spec, ModelSpec):
        return spec
    local = isinstance(spec, Path) or spec.startswith((".", "/")) or Path(spec).exists()
    return ModelSpec(source="path" if local else "hub", name=str(spec))


def load_network(spec: ModelSpec | str | Path) -> tuple[nn.Module, Encoder]:
    """Return the module and encoder that ``LanguageModel`` and ``LoraModel`` take.

    A ``Path`` is a folder. So is a string if it exists, or starts with a dot or a
    slash; any other is a name on the model hub. The folder of a peft adapter names its
    base model in the same way.

    Weights are read only from safetensors, and no code from the model is run.

    Raises:
        MissingDataError: If the folder does not exist.
        DependencyError: If transformers is not installed.
    """
    check_installed("transformers", "tokenizers")
    from transformers import AutoModelForCausalLM

    spec = as_spec(spec)
    has_model, has_adapter = (
        Path(spec.name, x).is_file() for x in ("config.json", "adapter_config.json")
    )
    is_adapter = spec.source == "path" and has_adapter and not has_model
    load = _load_adapter if is_adapter else load_with
    network, tokenizer = load(AutoModelForCausalLM, spec)
    return network, Encoder(tokenizer, chat=Encoder(tokenizer).uses_chat)


def _load_adapter(kind: Any, spec: ModelSpec) -> tuple[nn.Module, Any]:
    """Return the base model that a folder of peft names, with that adapter."""
    check_installed("peft")
    from peft import PeftConfig, PeftModel
    from safetensors import SafetensorError
    from transformers import AutoTokenizer

    folder = Path(spec.name)
    try:
        base = PeftConfig.from_pretrained(spec.name).base_model_name_or_path
        if not (base and (folder / "adapter_model.safetensors").is_file()):
            raise ValueError("it needs base_model_name_or_path and safetensors weights")
        network, tokenizer = load_with(kind, replace(as_spec(base), dtype=spec.dtype))
        if (folder / "tokenizer_config.json").is_file():
            tokenizer = AutoTokenizer.from_pretrained(
                folder, local_files_only=True, trust_remote_code=False
            )
        adapted = PeftModel.from_pretrained(
            network, folder, is_trainable=True, torch_device="cpu"
        )
        return adapted, tokenizer
    except (
        DflUnlearnError,
        OSError,
        ValueError,
        TypeError,
        RuntimeError,
        SafetensorError,
    ) as error:
        raise InputFileError(
            "name: must be an adapter that loads onto its base model, got "
            f"{validate.safe_repr(spec.name)}: {_start_of_error_message(error)}; pass "
            "peft.PeftModel.from_pretrained(base, folder) to LoraModel instead"
        ) from error


def load_with(kind: Any, spec: ModelSpec) -> tuple[nn.Module, Any]:
    """Return a model, loaded by the ``AutoModelFor...`` ``kind``, and its tokenizer.

    Raises:
        InputFileError: If one of them cannot be loaded.
        DependencyError: If the tokenizer needs a library that is not installed.
    """
    from safetensors import SafetensorError
    from transformers import AutoTokenizer

    local, dtype = origin(spec), getattr(torch, spec.dtype)
    try:
        network = kind.from_pretrained(
            spec.name, use_safetensors=True, dtype=dtype, **local
        )
        return network, AutoTokenizer.from_pretrained(spec.name, **local)
    except ImportError as error:
        raise DependencyError(
            f"name: must need no other library, got {validate.safe_repr(spec.name)}: "
            f"{_start_of_error_message(error)}; install it"
        ) from error
    except (OSError, ValueError, KeyError, SafetensorError) as error:
        at = (
            f" at revision {validate.safe_repr(spec.revision)}" if spec.revision else ""
        )
        remedy = (
            "save both there with save_pretrained"
            if spec.source == "path"
            else "check the name, the revision and the connection to the hub"
        )
        raise InputFileError(
            f"name: must be a model for {kind.__name__} with weights as safetensors "
            f"and a tokenizer, got {validate.safe_repr(spec.name)}{at}: "
            f"{_start_of_error_message(error)}; {remedy}, or name another model"
        ) from error


def _start_of_error_message(error: Exception) -> str:
    """Return the beginning of another library's message."""
    lines = str(error).strip().splitlines() or [type(error).__name__]
    return validate.strip_control_chars(lines[0]).rstrip(".")[:160]


def origin(spec: ModelSpec) -> dict[str, Any]:
    """Return the ``from_pretrained`` arguments for a model's location.

    They forbid remote code, and downloads unless the source is ``hub``.

    Raises:
        MissingDataError: If the folder does not exist.
    """
    if spec.source == "path" and not (Path(spec.name) / "config.json").is_file():
        raise MissingDataError(
            f"name: must be a folder with config.json, got {spec.name}; save a model "
            "there with LanguageModel.save or save_pretrained, or use source='hub'"
        )
    place = {"local_files_only": spec.source == "path", "trust_remote_code": False}
    return place if spec.revision is None else {**place, "revision": spec.revision}
