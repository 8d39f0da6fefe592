"""The privacy budget: limits on the total privacy loss of all releases."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.ledger.account_names import peers_in
from dfl_unlearn.accounting.ledger.entries import Observer, check_owner, observer_peers
from dfl_unlearn.errors import InvalidPrivacyParameterError


@dataclass(frozen=True, kw_only=True)
class PrivacyBudget:
    """Limit on the ε of each account in the ledger, for each observer.

    It refuses a release that would pass the limit. The account of private training
    covers one sample. ``dp-gossip`` releases nothing and derives the ε of a whole group
    of samples from that account, so its certificate can exceed the limit.

    Attributes:
        epsilon_max: Largest total epsilon, or None for no limit.
        delta_max: The total delta at which epsilon is computed.
        per_owner: Epsilon limits by owner id (``"peer:<name>"``); they override
            ``epsilon_max``.
        per_observer: Additional epsilon limits by observer id, which apply to every
            owner; the smaller limit holds.

    Example:
        >>> from dfl_unlearn import DpGossip, PrivacyBudget, SimulationConfig
        >>> trainer, budget = DpGossip(epsilon=3), PrivacyBudget(epsilon_max=5)
        >>> config = SimulationConfig(trainer=trainer, privacy_budget=budget)
    """

    epsilon_max: float | None = None
    delta_max: float = 1e-5
    per_owner: Mapping[str, float] = field(default_factory=dict)
    per_observer: Mapping[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Check the numbers and owner ids."""
        wrong = InvalidPrivacyParameterError
        if self.epsilon_max is not None:
            validate.number(error=wrong, above=0, epsilon_max=self.epsilon_max)
        validate.number(error=wrong, above=0, below=1, delta_max=self.delta_max)
        validate.of_type(
            Mapping, per_owner=self.per_owner, per_observer=self.per_observer
        )
        for owner, epsilon in self.per_owner.items():
            if not _names_peers(owner) or owner.startswith("{"):
                check_owner(per_owner=owner)
            validate.number(error=wrong, above=0, per_owner=epsilon)
        for observer, epsilon in self.per_observer.items():
            if not _names_peers(observer):
                observer_peers(observer)
            validate.number(error=wrong, above=0, per_observer=epsilon)
        object.__setattr__(self, "per_owner", dict(self.per_owner))
        object.__setattr__(self, "per_observer", dict(self.per_observer))

    def with_accounts(self, rename: Callable[[str], str]) -> PrivacyBudget:
        """Return the same limits under other ids of their owners and observers."""
        return replace(
            self,
            per_owner={rename(x): cap for x, cap in self.per_owner.items()},
            per_observer={rename(x): cap for x, cap in self.per_observer.items()},
        )

    def cap(self, owner: str, observer: Observer | None = None) -> float | None:
        """Return the smallest epsilon limit that applies to an account, or None.

        Without an observer, ``per_observer`` is ignored.
        """
        caps = (
            self.per_owner.get(owner, self.epsilon_max),
            None if observer is None else self.per_observer.get(observer),
        )
        return min((cap for cap in caps if cap is not None), default=None)


def _names_peers(account: object) -> bool:
    """Return whether an id has peers, which only a run can look up."""
    return isinstance(account, str) and bool(peers_in(account))
