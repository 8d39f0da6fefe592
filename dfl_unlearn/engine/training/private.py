"""What private rounds of training cost, charged before they begin."""

from dataclasses import replace
from typing import TYPE_CHECKING

from dfl_unlearn.accounting.books.entries import EVERYONE
from dfl_unlearn.accounting.ledger import PrivacyLedger
from dfl_unlearn.accounting.subsampling import sampled_gaussian
from dfl_unlearn.engine.trainers.contract import PrivateSteps
from dfl_unlearn.record.plan import RecordPlan
from dfl_unlearn.rng import RngTree

if TYPE_CHECKING:
    from dfl_unlearn.engine.config import SimulationConfig

TRAINING = "training"
"""Name of training in the place of a forget request's id in the ledger."""


def charge_rounds(
    ledger: PrivacyLedger, private: PrivateSteps | None, rounds: int, *, first: int = 0
) -> None:
    """Charge rounds of private training to any single record.

    A record lies at one peer, whose every message is covered: whoever sees all messages
    of all peers sees as many sampled Gaussians as there are rounds. The peers' noises
    are independent, so peers do not add up for one record.

    - private: How the steps are made; None charges nothing.
    """
    if private is None:
        return
    ledger.charge(
        TRAINING,
        EVERYONE,
        ("public",),
        sampled_gaussian(
            rate=private.rate,
            noise_multiplier=private.noise_multiplier,
            steps=rounds,
            sampling="poisson",
            batches_hidden=True,
            noise_every_step=True,
        ),
        scope="view_joint",
        status="certified",
        assumptions=("clipped gradients", "Poisson batches", "public divisor"),
        round=first,
        noise_purpose="train-noise",
    )
    ledger.commit(TRAINING)


def draws_after(
    rng: RngTree, ledger: PrivacyLedger, private: PrivateSteps | None
) -> RngTree:
    """Return the draws of rounds that follow a request.

    Every attempt goes on from the same round. Private rounds with the same noise and
    the same batches would cancel it, so each attempt has its own.

    - private: How private steps are made; None for training without noise.
    """
    if private is None or ledger.attempt is None:
        return rng
    return rng.child(ledger.attempt.key)


def record_plan(config: "SimulationConfig") -> RecordPlan:
    """Return what training may write down.

    The training residual and the curvature statistics take sums over all peers that
    carry no noise; private training leaves them out.
    """
    plan = config.record
    if config.private is None:
        return plan
    return replace(plan, parts=plan.parts - {"training_residual", "curvature"})
