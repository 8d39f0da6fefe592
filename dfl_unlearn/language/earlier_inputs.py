"""The encoders and base models that earlier versions gave a language model."""

import logging
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from torch import nn

from dfl_unlearn.errors import InputFileError
from dfl_unlearn.language.model_loading import ModelSpec, load_adapter, load_with
from dfl_unlearn.language.text_records import Text
from dfl_unlearn.language.texts import Encoded, Encoder

_log = logging.getLogger(__name__)


def encoded_or_refusal(
    encoder: Encoder, texts: Sequence[Text]
) -> tuple[Encoded | None, Exception | None]:
    """Return the encoded texts, and the error if only earlier rules encode them."""
    if not texts:
        return None, None
    try:
        return encoder.encode(texts), None
    except Exception as error:  # a chat template may fail in any way
        for earlier in (replace(encoder, as_in_0_6=True), encoder_of_0_5(encoder)):
            with suppress(Exception):
                return earlier.encode(texts), error
        raise


def encoder_of_0_5(encoder: Encoder) -> Encoder:
    """Return the encoder that the same arguments gave up to version 0.5.0."""
    return replace(encoder, chat=bool(encoder.chat), by_hand=True)


def network_of_0_6(spec: ModelSpec) -> nn.Module | None:
    """Return an adapter on the base that version 0.6.0 chose; None if that fails."""
    from transformers import AutoModelForCausalLM

    try:
        if spec.source == "hub":
            return load_with(AutoModelForCausalLM, spec)[0]
        return load_adapter(AutoModelForCausalLM, spec, as_in_0_6=True)[0]
    except (InputFileError, RuntimeError) as error:
        _log.warning(
            "the base model that version 0.6.0 chose cannot be loaded, so the run gets "
            "the one that the adapter names: %s",
            error,
        )
        return None
