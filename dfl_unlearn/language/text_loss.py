"""The likelihood of answers, and the module that maps text indices to their losses.

Logits take texts x tokens x vocabulary numbers. Scoring therefore groups texts of
similar length into passes of a limited size, and computes only their answers' logits.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.language.texts import Encoded

_MOST_LOGITS = 2**25  # in one pass without gradients


class TextLossModule(nn.Module):
    """Maps text indices to losses, or a token batch to the model's outputs.

    Attributes:
        refusal: The error that any call raises, if the model serves only to open a
            stored run.
    """

    refusal: Exception | None = None

    def __init__(self, network: nn.Module, encoded: Encoded | None) -> None:
        """Wrap a network and the texts that the indices refer to."""
        super().__init__()
        self.network = network
        self.encoded = encoded

    def __deepcopy__(self, memo: dict[int, Any]) -> TextLossModule:
        """Return itself: one model owns it, and never modifies frozen weights."""
        return self

    def forward(
        self,
        numbers: Tensor | None,
        batch: Encoded | None = None,
        *,
        scoring: bool = False,
        **more: Any,
    ) -> Any:
        """Return the mean loss of each numbered text, or the outputs for a batch.

        With ``scoring``, a batch gives the losses of each text's answer tokens.

        Raises:
            InvalidArgumentError: If the model has no texts to number.
        """
        if self.refusal is not None:
            raise self.refusal
        if batch is not None:
            return self._token_losses(batch) if scoring else self._run(batch, **more)
        assert numbers is not None
        if self.encoded is None:
            raise InvalidArgumentError(
                "texts: must be at least one, got none; use on()"
            )
        batch = self.encoded.take(numbers[:, 0].long().cpu())
        if not torch.is_grad_enabled():
            return torch.stack([each.mean() for each in self._token_losses(batch)])
        likelihood = sequence_log_likelihood(self._run(batch).logits[:, :-1], batch)
        return -likelihood / batch.counted.sum(dim=1).to(likelihood.device)

    def _run(self, batch: Encoded, **more: Any) -> Any:
        inputs = batch.inputs(next(self.parameters()))
        return self.network(**inputs, use_cache=False, **more)

    def _token_losses(self, batch: Encoded) -> list[Tensor]:
        by_row: dict[int, Tensor] = {}
        most_tokens = _MOST_LOGITS // vocabulary_size(self.network)
        for rows in _similar_lengths(batch.lengths, most_tokens):
            part = batch.take(rows)
            logits = self._answer_logits(part)
            logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
            targets = part.labels[:, 1:][part.counted].to(logits.device)
            losses = -logits.log_softmax(dim=1).gather(1, targets[:, None])[:, 0]
            answers = losses.split(part.counted.sum(dim=1).tolist())
            by_row |= zip(rows.tolist(), answers, strict=True)
        return [by_row[row] for row in range(len(batch))]

    def _answer_logits(self, batch: Encoded) -> Tensor:
        """Return the logits that predict the K answer tokens, shape ``(K, V)``."""
        predicting = F.pad(batch.counted, (0, 1))

        def select(states: Tensor) -> Tensor:
            if states.shape[:2] != predicting.shape:
                return states
            return states[predicting.to(states.device)][None]

        head = getattr(self.network, "get_output_embeddings", lambda: None)()
        with ExitStack() as hooks:
            if isinstance(head, nn.Linear):
                hook = head.register_forward_pre_hook(lambda _, x: select(x[0]))
                hooks.enter_context(hook)
            logits = self._run(batch).logits
        return select(logits)[0]  # in case the network did not call such a head


def _similar_lengths(lengths: Tensor, most_tokens: int) -> Iterator[Tensor]:
    """Yield groups of rows that fit ``most_tokens`` with padding, or single rows."""
    rows = lengths.argsort(descending=True, stable=True)
    while len(rows):
        count = max(1, most_tokens // int(lengths[rows[0]]))
        yield rows[:count]
        rows = rows[count:]


def vocabulary_size(network: Any) -> int:
    """Return the number of logits per token; a usual one if the network omits it."""
    if not hasattr(getattr(network, "config", None), "get_text_config"):
        return 2**16
    return int(network.config.get_text_config().vocab_size)


def token_log_likelihood(logits: Tensor, batch: Encoded) -> Tensor:
    """Return the log-likelihood of every answer token, 0 elsewhere, ``(B, T - 1)``."""
    labels = batch.labels[:, 1:].clamp(min=0).to(logits.device)
    likelihood = logits.log_softmax(dim=-1).gather(-1, labels[..., None])[..., 0]
    return torch.where(batch.counted.to(likelihood.device), likelihood, 0)


def sequence_log_likelihood(logits: Tensor, batch: Encoded) -> Tensor:
    """Return the log-likelihood of every answer, summed over its tokens, ``(B,)``."""
    return token_log_likelihood(logits, batch).sum(dim=1)
