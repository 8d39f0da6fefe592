r"""Unlearning losses for language models, as functions of likelihoods and logits.

Notation: :math:`\ell` is the log-likelihood of an answer, summed over its tokens, and
the reference is the model at the time of the request. NPO: Zhang et al. (2024),
*Negative preference optimization*; SimNPO: Fan et al. (2024), *Simplicity prevails*
[code of both]; DPO: Rafailov et al. (2023).
"""

from collections.abc import Mapping
from typing import Literal

import torch
from torch import Tensor
from torch.nn import functional as F

from dfl_unlearn.language.models import LanguageModel, token_log_likelihood
from dfl_unlearn.language.texts import Encoded


def answer_cross_entropy(logits: Tensor, batch: Encoded) -> Tensor:
    """Return the mean negative log-likelihood of all answer tokens of a batch."""
    return -token_log_likelihood(logits, batch).sum() / batch.counted.sum()


def answer_cross_entropy_gradient(
    model: LanguageModel, leaves: Mapping[str, Tensor], batch: Encoded
) -> Tensor:
    """Return the gradient of ``answer_cross_entropy``, shape ``(P,)``.

    ``leaves`` are separate leaf tensors by name, because differentiating through views
    of one vector would take as long as the step itself.
    """
    loss = answer_cross_entropy(model.logits(leaves, batch), batch)
    parts = torch.autograd.grad(loss, list(leaves.values()), materialize_grads=True)
    return torch.cat([part.reshape(-1) for part in parts])


def npo(now: Tensor, before: Tensor, beta: float) -> Tensor:
    r"""Return :math:`-\frac{2}{\beta}\log\sigma(-\beta(\ell - \ell_{ref}))`, averaged.

    ``now`` and ``before`` are the log-likelihoods of the forget answers, ``(B,)``. The
    gradient is that of gradient ascent times a weight in (0, 2), which is 1 at the
    reference and falls to 0 as an answer is forgotten. As ``beta`` goes to 0 this is
    gradient ascent, up to a constant.
    """
    return -2 / beta * F.logsigmoid(-beta * (now - before)).mean()


def sim_npo(mean_loss: Tensor, beta: float, margin: float = 0.0) -> Tensor:
    """Return the SimNPO loss, given each answer's mean loss per token, ``(B,)``."""
    return -2 / beta * F.logsigmoid(beta * (mean_loss - margin)).mean()


def dpo(
    wanted: Tensor,
    unwanted: Tensor,
    beta: float,
    normalization: Literal["unlearning", "textbook"] = "unlearning",
) -> Tensor:
    """Return the DPO loss that prefers the ``wanted`` answers to the ``unwanted``.

    Both are log-likelihoods minus those of the reference, shape ``(B,)``.
    """
    loss = -F.logsigmoid(beta * (wanted - unwanted)).mean()
    return loss * (2 / beta) if normalization == "unlearning" else loss


def answer_kl_divergence(before: Tensor, now: Tensor, batch: Encoded) -> Tensor:
    """Return KL(reference || model), averaged over answer tokens only.

    ``before`` and ``now`` are their logits, shape ``(B, T - 1, V)``.
    """
    terms = F.kl_div(
        now.log_softmax(-1), before.log_softmax(-1), reduction="none", log_target=True
    ).sum(dim=-1)
    return _mean_over_answers(terms, batch)


def hidden_state_mse(now: Tensor, target: Tensor, batch: Encoded) -> Tensor:
    """Return the mean squared error of hidden states over the answer tokens.

    ``now`` has shape ``(B, T, d)``; ``target`` has the same shape, or ``(d,)``.
    """
    apart = (now - target).square().mean(dim=-1)[:, 1:]
    return _mean_over_answers(apart, batch)


def _mean_over_answers(values: Tensor, batch: Encoded) -> Tensor:
    counted = batch.counted.to(values.device)
    return (values * counted).sum() / counted.sum()
