"""Greedy generation up to the first end-of-sequence token.

Many tokenizers, including GPT-2's, have no padding token, and users substitute the
end-of-sequence token or one that the model does not know. An answer therefore ends at
its first end-of-sequence token, and padding is never identified by its token id.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.nn import functional as F

from dfl_unlearn.language.text_records import QAPair
from dfl_unlearn.language.texts import Encoded, Encoder

_MOST_PROMPTS = 64
_MOST_TOKENS = 2**14  # in the attention cache; only the last position has logits
_REPORTED_LIMIT: WeakKeyDictionary[Encoder, int] = WeakKeyDictionary()
_NO_PENALTIES = {  # whatever the checkpoint's generation_config says
    "repetition_penalty": 1.0,
    "encoder_repetition_penalty": 1.0,
    "no_repeat_ngram_size": 0,
    "encoder_no_repeat_ngram_size": 0,
    "min_length": 0,
    **dict.fromkeys(
        ("min_new_tokens", "penalty_alpha", "sequence_bias", "bad_words_ids")
    ),
    **dict.fromkeys(
        ("suppress_tokens", "begin_suppress_tokens", "exponential_decay_length_penalty")
    ),
}


class Continuation(NamedTuple):
    """A generated text, and whether the limit on its tokens ended it."""

    text: str
    cut: bool


def prompt_batches(
    prompts: Sequence[Any],
    encode: Callable[[Sequence[Any]], Encoded],
    most_tokens: int,
) -> Iterator[Encoded]:
    """Yield the encoded prompts in order, in batches that fit into memory."""
    while len(prompts):
        batch = encode(prompts[:_MOST_PROMPTS])
        count = max(1, _MOST_TOKENS // (batch.ids.shape[1] + most_tokens))
        if count < len(batch):
            batch = encode(prompts[:count])
        yield batch
        prompts = prompts[len(batch) :]


def warn_of_cut_answers(
    encoder: Encoder, questions: Sequence[str | QAPair], most_tokens: int
) -> None:
    """Warn once per limit, unless it had room for these questions' true answers."""
    too_short = (
        isinstance(question, str) or len(encoder.tokens(question.answer)) >= most_tokens
        for question in questions
    )
    if any(too_short) and most_tokens > _REPORTED_LIMIT.get(encoder, 0):
        _REPORTED_LIMIT[encoder] = most_tokens
        logging.getLogger(__name__).warning(
            "answers are cut after %d tokens; raise most_tokens", most_tokens
        )


def generate_greedy(
    network: Any, tokenizer: Any, asked: Mapping[str, Tensor], most_tokens: int
) -> list[Continuation]:
    """Return the greedy continuation of each prompt, without special tokens.

    ``asked`` holds the prompts' tokens and attention mask, padded on the left;
    ``most_tokens`` limits the new tokens. Transformers computes all rows until the last
    one ends, so generation pauses to drop the finished ones.
    """
    ends = _eos_token_ids(network, tokenizer)
    inputs: dict[str, Any] = dict(asked)
    count, width = asked["input_ids"].shape
    continuations = dict.fromkeys(range(count), Continuation("", cut=True))
    pauses = [] if "pixel_values" in asked else [partial(_many_ended, ends)]
    rows = list(continuations)
    while True:
        output = network.generate(
            **inputs,
            max_new_tokens=width + most_tokens - inputs["input_ids"].shape[1],
            do_sample=False,
            num_beams=1,
            **_NO_PENALTIES,
            eos_token_id=ends or None,
            pad_token_id=ends[0] if ends else 0,  # must be in the model's vocabulary
            stopping_criteria=pauses,
            return_dict_in_generate=True,
        )
        generated = output.sequences[:, width:]
        for row, tokens in zip(rows, generated.tolist(), strict=True):
            answer = list(takewhile(lambda token: token not in ends, tokens))
            text = tokenizer.decode(answer, skip_special_tokens=True).strip()
            continuations[row] = Continuation(text, cut=answer == tokens)
        going = [k for k, row in enumerate(rows) if continuations[row].cut]
        if not (pauses and going) or generated.shape[1] >= most_tokens:
            return list(continuations.values())
        rows = [rows[k] for k in going]
        mask = F.pad(asked["attention_mask"][rows], (0, generated.shape[1]), value=1)
        inputs = {"input_ids": output.sequences[going], "attention_mask": mask}
        inputs |= _cache_of_rows(network, output, going)


def _many_ended(ends: list[int], tokens: Tensor, *_: Any, **__: Any) -> Tensor:
    """Stop all rows once a quarter have ended; these repeat an end token as padding."""
    ended = torch.isin(tokens[:, -1], tokens.new_tensor(ends))
    return (4 * ended.sum() >= len(tokens)).expand(len(tokens))


def _cache_of_rows(network: Any, output: Any, rows: list[int]) -> dict[str, Any]:
    """Return the argument that reuses a plain attention cache; others are rebuilt."""
    name = "cache" if "cache" in output else "past_key_values"  # by the version
    cache = output.get(name)
    kinds = {type(layer).__name__ for layer in getattr(cache, "layers", ())}
    if kinds != {"DynamicLayer"} or network.generation_config.cache_implementation:
        return {}
    cache.batch_select_indices(torch.tensor(rows))
    return {name: cache}


def _eos_token_ids(network: Any, tokenizer: Any) -> list[int]:
    """Return the end-of-sequence token ids of the tokenizer, then of the model."""
    own = network.generation_config.eos_token_id
    every = [tokenizer.eos_token_id, *(own if isinstance(own, list) else [own])]
    return list(dict.fromkeys(token for token in every if token is not None))
