"""The share of facts that the peers' language models still give when asked.

A fact counts if the greedy answer to its question contains its ``value``, or its whole
answer if it has no value, ignoring case. Documents are left out. A fact that is not
given may still be extracted by other prompts; see ``language.threats``.
"""

import torch
from torch import Tensor

from dfl_unlearn.errors import MissingInputError, UnsupportedRequestError
from dfl_unlearn.evaluation.evaluate_outcome import EvaluationView
from dfl_unlearn.evaluation.metrics import SetName, measures, metrics
from dfl_unlearn.language.models import LanguageModel
from dfl_unlearn.language.texts import QAPair
from dfl_unlearn.unlearning.recovery_curve import evenly_spaced

MOST_RETAINED = 64
"""Maximum number of retained questions that are asked; more are subsampled evenly."""


@metrics.register("contains")
@measures(set="forget", default=False, common=True, direction="retrained")
def contains(view: EvaluationView) -> Tensor:
    """Share of the forgotten facts that a peer's generated answers contain."""
    return _answered(view, "forget")


@metrics.register("contains-owner")
@measures(set="forget", default=False, common=True, direction="retrained")
def contains_owner(view: EvaluationView) -> Tensor:
    """Share of the forgotten facts that their owners still give."""
    return _group_mean(view, "forget", owners=True)


@metrics.register("contains-others")
@measures(set="forget", default=False, common=True, direction="retrained")
def contains_others(view: EvaluationView) -> Tensor:
    """Share of the forgotten facts that the other peers still give."""
    return _group_mean(view, "forget", owners=False)


@metrics.register("retain-contains-owner")
@measures(set="retain", default=False, common=True, direction="higher")
def retain_contains_owner(view: EvaluationView) -> Tensor:
    """Share of all peers' retained facts that the forget set's owners give."""
    return _group_mean(view, "retain", owners=True)


@metrics.register("retain-contains-others")
@measures(set="retain", default=False, common=True, direction="higher")
def retain_contains_others(view: EvaluationView) -> Tensor:
    """Share of all peers' retained facts that the other peers give."""
    return _group_mean(view, "retain", owners=False)


def _group_mean(view: EvaluationView, name: SetName, *, owners: bool) -> Tensor:
    """Return the mean over the owners that remain, or over the other peers."""
    shares = _answered(view, name)
    group = [peer for peer in view.members if (peer in view.request.peers) == owners]
    if not group or view.peer is not None:
        raise MissingInputError(
            f"metric: needs {'an owner' if owners else 'a peer besides the owners'} in "
            "the network, got none; use contains, which has a value for each peer"
        )
    return shares[group].mean()


def _answered(view: EvaluationView, name: SetName) -> Tensor:
    """Return the share of a set's facts that each peer gives, shape ``(N,)``."""
    model = view.model
    if not isinstance(model, LanguageModel):
        raise UnsupportedRequestError(
            "metric: needs a language model, got one that generates no text; use "
            "accuracies for classes and mean squared errors for numbers"
        )
    pairs = [x for x in model.texts_of(view.rows(name)) if isinstance(x, QAPair)]
    if not pairs:
        raise MissingInputError(
            f"{name}: must have questions to ask, got only documents; use {name}-loss"
        )
    if name == "retain":
        chosen = evenly_spaced(torch.arange(len(pairs)), MOST_RETAINED)
        pairs = [pairs[k] for k in chosen.tolist()]
    limit = model.encoder.answer_limit(pairs)

    def share(params: Tensor) -> float:
        answers = model.generate(params, pairs, most_tokens=limit)
        return sum(map(QAPair.is_given_by, pairs, answers)) / len(pairs)

    def measure() -> Tensor:
        rows, shares = view.state.params, list[float]()
        for k, row in enumerate(rows):
            same = next((j for j in range(k) if rows[j].equal(row)), None)
            shares.append(share(row) if same is None else shares[same])
        return torch.tensor(shares, dtype=torch.float64)

    key = ("answered facts", view.cached_as, name)
    return view.cache.get(key, measure, common=view.cached_as != "after").clone()
