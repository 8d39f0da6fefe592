"""Loading of LLaVA and Idefics3 models from a folder or the model hub."""

from pathlib import Path
from typing import Any

from torch import nn

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InputFileError, UnsupportedModelError
from dfl_unlearn.language.dependencies import check_installed
from dfl_unlearn.language.model_loading import ModelSpec, as_spec, load_with, origin
from dfl_unlearn.language.multimodal.data import LLAVA, VisualEncoder
from dfl_unlearn.language.multimodal.idefics3 import (
    IDEFICS3,
    CachedTower,
    Idefics3Encoder,
)
from dfl_unlearn.language.texts import Encoder, PromptTemplate

_EXAMPLE = "ModelSpec(source='hub', name='HuggingFaceTB/SmolVLM-256M-Instruct')"
_PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")


def load_visual_network(
    spec: ModelSpec | str | Path, template: PromptTemplate = LLAVA
) -> tuple[nn.Module, VisualEncoder]:
    """Return a vision-language module and its encoder, as ``load_network`` does.

    The processor makes each image one tile. In a ``LoraModel``, the vision tower of
    an Idefics3 model keeps its outputs for the last 128 images.

    For LLaVA, the image precedes the whole prompt, including ``USER:``. The processor
    is saved with the system message in its chat template.

    Args:
        spec: A model of type ``llava`` or ``idefics3``, such as SmolVLM-256M-Instruct.
        template: The prompt template; the default means the model's own.

    Raises:
        DependencyError: If transformers is not installed.
        MissingDataError: If the folder does not exist.
        InputFileError: If the model or its processor cannot be loaded.
        UnsupportedModelError: If the model is of another type.
    """
    check_installed("transformers", "tokenizers")
    from transformers import AutoConfig, AutoModelForImageTextToText

    spec = as_spec(spec)
    config = _load(AutoConfig, spec)
    if config.model_type not in ("llava", "idefics3"):
        remedy = (
            f"use another model, such as {_EXAMPLE}"
            if hasattr(config, "vision_config")
            else "load a model that takes no images with load_network"
        )
        raise UnsupportedModelError(
            "name: must be a model of type 'llava' or 'idefics3', got "
            f"{validate.safe_repr(config.model_type)}; {remedy}"
        )
    processor = _load_processor(spec)
    network, tokenizer = load_with(AutoModelForImageTextToText, spec)
    vision = config.vision_config
    tokens = (vision.image_size // vision.patch_size) ** 2
    if config.model_type == "llava":
        kind, own = VisualEncoder, LLAVA
        tokens += config.vision_feature_select_strategy == "full"  # the class token
    else:
        kind, own = Idefics3Encoder, IDEFICS3
        tokens //= config.scale_factor**2
        tower: Any = network.get_submodule("model.vision_model")
        tower.forward = CachedTower(tower)
    return network, kind(
        tokenizer,
        own if template is LLAVA else template,
        longest=Encoder.longest + tokens,
        image_tokens=tokens,
        image_token=config.image_token_id,
        size=vision.image_size,
        processor=processor,
    )


def _load_processor(spec: ModelSpec) -> Any:
    """Return a model's processor, or None for a folder that was saved without one."""
    from transformers import AutoProcessor

    files = (Path(spec.name) / name for name in _PROCESSOR_FILES)
    if spec.source == "path" and not any(file.is_file() for file in files):
        return None
    return _load(AutoProcessor, spec)


def _load(kind: Any, spec: ModelSpec) -> Any:
    """Return the part of a model that the ``Auto...`` class ``kind`` reads."""
    local = origin(spec)
    try:
        return kind.from_pretrained(spec.name, **local)
    except (OSError, ValueError, KeyError) as error:
        reason = validate.strip_control_chars(str(error).strip().partition("\n")[0])
        raise InputFileError(
            f"name: must be a model that {kind.__name__} can read, got "
            f"{validate.safe_repr(spec.name)}: {reason[:160].rstrip('.')}; check the "
            f"name and the revision, or use another model, such as {_EXAMPLE}"
        ) from error
