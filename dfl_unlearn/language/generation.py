"""Greedy generation up to the first end-of-sequence token.

Many tokenizers, including GPT-2's, have no padding token, and users substitute the
end-of-sequence token or one that the model does not know. An answer therefore ends at
its first end-of-sequence token, and padding is never identified by its token id.
"""

from collections.abc import Mapping
from typing import Any

from torch import Tensor


def generate_greedy(
    network: Any, tokenizer: Any, asked: Mapping[str, Tensor], most_tokens: int
) -> list[str]:
    """Return the greedy continuation of each prompt, without special tokens.

    ``asked`` holds the prompts' tokens and attention mask, padded on the left;
    ``most_tokens`` limits the new tokens.
    """
    ends = _eos_token_ids(network, tokenizer)
    tokens = network.generate(
        **asked,
        max_new_tokens=most_tokens,
        do_sample=False,
        eos_token_id=ends or None,
        pad_token_id=ends[0] if ends else 0,  # must be in the model's vocabulary
    )
    said = []
    for row in tokens[:, asked["input_ids"].shape[1] :].tolist():
        end = next((k for k, token in enumerate(row) if token in ends), len(row))
        said.append(tokenizer.decode(row[:end], skip_special_tokens=True).strip())
    return said


def _eos_token_ids(network: Any, tokenizer: Any) -> list[int]:
    """Return the end-of-sequence token ids of the tokenizer, then of the model."""
    own = network.generation_config.eos_token_id
    every = [tokenizer.eos_token_id, *(own if isinstance(own, list) else [own])]
    return list(dict.fromkeys(token for token in every if token is not None))
