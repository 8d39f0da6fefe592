"""Loading of LLaVA-style models from a folder or the model hub."""

from typing import Any

from torch import nn

from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.language.dependencies import check_installed
from dfl_unlearn.language.model_loading import ModelSpec, load_with, origin
from dfl_unlearn.language.multimodal.data import VisualEncoder
from dfl_unlearn.language.texts import PromptTemplate

LLAVA = PromptTemplate(user="USER: ", assistant=" ASSISTANT:")
"""The prompt template of llava-1.5."""


def load_visual_network(
    spec: ModelSpec, template: PromptTemplate = LLAVA
) -> tuple[nn.Module, VisualEncoder]:
    """Return a vision-language module and its encoder, as ``load_network`` does.

    Raises:
        DependencyError: If transformers is not installed.
        UnsupportedModelError: If its images are not a fixed number of tokens.
    """
    check_installed("transformers", "tokenizers")
    from transformers import AutoConfig, AutoModelForImageTextToText

    config: Any = AutoConfig.from_pretrained(spec.name, **origin(spec))
    if config.model_type != "llava":
        raise UnsupportedModelError(
            f"name: must be a model of type 'llava', got {config.model_type!r}; build "
            "a VisualEncoder for it yourself"
        )
    network, tokenizer = load_with(AutoModelForImageTextToText, spec)
    vision = config.vision_config
    every = (vision.image_size // vision.patch_size) ** 2
    first = config.vision_feature_select_strategy == "full"  # with the class token
    return network, VisualEncoder(
        tokenizer,
        template,
        image_tokens=every + first,
        image_token=config.image_token_index,
        size=vision.image_size,
    )
