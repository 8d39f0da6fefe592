"""The encoders and base models of stored runs that follow a rule for their inputs.

- ``literal-inputs``: a chat template is taken as it is, even if it frames an answered
  question differently. Only the parts of an adapter that ``is_named_as_trainable``
  train, and its base is that of the main branch, with its own vocabulary.
- ``manual-inputs``: in addition, images are normalized without their processor, a chat
  template is used only on request, and a new adapter replaces a fresh one of peft.
"""

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import get_args

from torch import nn

from dfl_unlearn.errors import InputFileError
from dfl_unlearn.language.model_loading import ModelSpec, load_adapter, load_with
from dfl_unlearn.language.text_records import Text
from dfl_unlearn.language.texts import Encoded, Encoder
from dfl_unlearn.models.modules.rules import InputRule

_log = logging.getLogger(__name__)


def encoded_or_refusal(
    encoder: Encoder, texts: Sequence[Text]
) -> tuple[Encoded | None, Exception | None]:
    """Return the encoded texts, and the error if only a rule encodes them."""
    if not texts:
        return None, None
    try:
        return encoder.encode(texts), None
    except Exception as error:  # a chat template may fail in any way
        for rule in get_args(InputRule):
            with suppress(Exception):
                return encoder_with_rule(encoder, rule).encode(texts), error
        raise


def encoder_with_rule(encoder: Encoder, rule: InputRule) -> Encoder:
    """Return the encoder that the same arguments give under a rule."""
    chat = bool(encoder.chat) if rule == "manual-inputs" else encoder.chat
    return replace(encoder, chat=chat, _rule=rule)


def network_on_main_branch(spec: ModelSpec) -> nn.Module | None:
    """Return an adapter on the main branch of its base; None if that fails."""
    from transformers import AutoModelForCausalLM

    try:
        if spec.source == "hub":
            return load_with(AutoModelForCausalLM, spec)[0]
        return load_adapter(AutoModelForCausalLM, spec, on_main_branch=True)[0]
    except (InputFileError, RuntimeError) as error:
        _log.warning(
            "the base model of this stored run cannot be loaded, so the run gets "
            "the one that the adapter names: %s",
            error,
        )
        return None
