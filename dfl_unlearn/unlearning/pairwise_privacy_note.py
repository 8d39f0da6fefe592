"""The line on peers that kept their messages, in certificates of private runs."""

from dataclasses import replace

from dfl_unlearn.simulation.training.privacy_spending import has_private_account
from dfl_unlearn.tracing.pairwise_privacy import DELTA, PairwiseLoss
from dfl_unlearn.unlearning.contracts import Outcome

# Protocols whose messages are all covered, and whether their rounds continue training.
# Retraining starts afresh with noise of its own, and never reads the forget set.
_CONTINUES_TRAINING = {"dp-gossip": True, "langevin": True, "retrain": False}


def with_pairwise_exposure(outcome: Outcome) -> Outcome:
    """Return a private outcome with what a peer that deleted nothing can learn.

    That line of its exposure is a statement of its own, and changes neither status nor
    epsilon.
    """
    certificate, name = outcome.certificate, outcome.protocol_name
    if certificate is None or outcome.run.config.private is None:
        return outcome
    if outcome.request.about_graph:  # the bound needs independent samples
        return outcome
    if outcome.request.is_held_out:  # the bound is about training samples
        return outcome
    if outcome.run.carried_out and has_private_account(outcome.run.ledger):
        return outcome  # the bound between peers is proven for a first request only
    delta = certificate.delta or certificate.nominal_delta or 0.0
    loss = PairwiseLoss.of(
        outcome.run,
        outcome.request,
        delta if 0 < delta < 1 else DELTA,
        further=outcome.cost.rounds if _CONTINUES_TRAINING.get(name) else 0,
    )
    when = "" if name in _CONTINUES_TRAINING else " before the request"
    line = (
        f"against a peer that kept all it received{when}, and hears no other link: "
        f"{loss.summary()}"
    )
    exposure = (*certificate.exposure, line)
    return replace(outcome, certificate=replace(certificate, exposure=exposure))
