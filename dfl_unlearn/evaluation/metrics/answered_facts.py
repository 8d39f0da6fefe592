"""The share of facts that the peers' language models still give when asked.

A fact counts if the greedy answer to its question contains its ``value``, or its whole
answer if it has no value, ignoring case. Documents are left out. A fact that is not
given may still be extracted by other prompts; see ``language.threats``.
"""

from torch import Tensor

from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.evaluation.evaluation_view import EvaluationView
from dfl_unlearn.evaluation.metrics import SetName, measures, metrics
from dfl_unlearn.evaluation.peer_answers import MOST_RETAINED as MOST_RETAINED
from dfl_unlearn.evaluation.peer_answers import mean_answer_score
from dfl_unlearn.language.metrics import facts_given


@metrics.register("contains")
@measures(set="forget", default=False, common=True, direction="retrained")
def contains(view: EvaluationView) -> Tensor:
    """Share of the forgotten facts that a peer's generated answers contain."""
    return mean_answer_score(view, "forget", facts_given)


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
    shares = mean_answer_score(view, name, facts_given)
    group = [peer for peer in view.members if (peer in view.request.peers) == owners]
    if not group or view.peer is not None:
        raise MissingInputError(
            f"metric: needs {'an owner' if owners else 'a peer besides the owners'} in "
            "the network, got none; use contains, which has a value for each peer"
        )
    return shares[group].mean()
