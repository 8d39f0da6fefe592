"""The one way in which a protocol publishes a value that depends on a forget set.

The noise, the ledger entry and the certificate all come from one ``Guarantee``, so they
cannot disagree. The noise is keyed by the ledger entry, which belongs to one attempt
and one draw; see ``unlearning.attempt_identity``.
"""

from dataclasses import dataclass
from typing import NamedTuple

from torch import Tensor

from dfl_unlearn.accounting.certificate import CLAIMED, Certificate
from dfl_unlearn.accounting.ledger.account_names import in_words
from dfl_unlearn.accounting.ledger.entries import EVERYONE, LedgerEntry, Observer
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.mechanisms import GaussianMechanism
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.errors import PrivacyBudgetExceededError
from dfl_unlearn.rng import RngTree


@dataclass(frozen=True, kw_only=True)
class Guarantee:
    """What a protocol states about the values that it releases for a request.

    Attributes:
        statement: Scope, sensitivity, noise, epsilon, delta and assumptions, as
            ``certify`` returns them.
        owners: The peers whose forget set the values depend on, ``"peer:<i>"``.
        recipients: Who receives them.
        pending: Whether faults may keep them from some peers.
    """

    statement: Certificate
    owners: tuple[str, ...]
    recipients: tuple[Observer, ...] = ("public",)
    pending: bool = False


class Released(NamedTuple):
    """A value with its noise, and the certificate that covers it."""

    value: Tensor
    certificate: Certificate


def release(
    value: Tensor,
    guarantee: Guarantee,
    ledger: PrivacyLedger,
    rng: RngTree,
    *,
    part: GaussianRelease | None = None,
    round: int = 0,
) -> Released:
    """Write a value's ledger entry, add fresh noise and return its certificate.

    The entry is reserved until the caller calls ``ledger.commit`` after the last
    message.

    ``ledger`` is the attempt's. ``part`` is this value's own mechanism, if the
    guarantee composes several values or has secure noise. ``round`` distinguishes the
    steps of a protocol in the ledger.

    Returns:
        The value with noise, in its shape and dtype, and the certificate.

    Raises:
        PrivacyBudgetExceededError: If the budget does not allow the release; nothing is
            drawn or written.
    """
    claim = guarantee.statement
    noise = part or GaussianRelease(
        sensitivity=claim.sensitivity, noise_std=claim.noise_std, mode=claim.noise_mode
    )
    pending = guarantee.pending and claim.status in CLAIMED
    noised = noise(
        value,
        ledger=ledger,
        request_id=claim.request_id,
        owner=guarantee.owners,
        observers=guarantee.recipients,
        rng=rng,
        group_size=claim.group_size,
        scope=claim.scope,
        status="pending" if pending else claim.status,
        assumptions=tuple(each.name for each in claim.assumptions),
        round=round,
    )
    return Released(noised, claim)


def record_release_without_noise(
    ledger: PrivacyLedger, request_id: str, owner: str, cause: str, remedy: str
) -> None:
    """Make an account's epsilon infinite, since its samples have bypassed the noise.

    ``owner`` is ``"peer:<i>"``, or ``"*"`` for the account of private training.

    Raises:
        PrivacyBudgetExceededError: If the account has a limit. The message states the
            ``cause`` and the ``remedy``.
    """
    mechanism = GaussianMechanism(
        noise_std=0.0,
        sensitivity=1.0,
        adjacency="add_remove" if owner == EVERYONE else "unlearn",
    )
    try:
        ledger.charge(
            request_id,
            owner,
            ("public",),
            mechanism,
            status="heuristic",
            assumptions=(cause,),
        )
    except PrivacyBudgetExceededError:
        whom = in_words(owner, ledger.roster)
        raise PrivacyBudgetExceededError(
            f"privacy_budget: must have no limit for {whom} if {cause}, got "
            f"one; epsilon would be infinite. Nothing was sent; {remedy}"
        ) from None
    ledger.commit(request_id)


def is_without_noise(entry: LedgerEntry) -> bool:
    """Return whether an entry records a release without noise."""
    mechanism = entry.mechanism
    return isinstance(mechanism, GaussianMechanism) and mechanism.noise_std == 0
