"""The privacy budget: limits on the total privacy loss of all releases."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.ledger.account_names import peers_in
from dfl_unlearn.accounting.ledger.entries import Observer, check_owner, observer_peers
from dfl_unlearn.accounting.rdp_conversion import (
    DEFAULT_ORDERS,
    rdp_gaussian,
    rdp_to_epsilon,
)
from dfl_unlearn.errors import InvalidArgumentError, InvalidPrivacyParameterError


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

    def with_accounts(self, rename: Callable[[str], str]) -> "PrivacyBudget":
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


def filter_order_for(
    budget: PrivacyBudget, adaptive_costs: bool, order: float | None
) -> float | None:
    r"""Return the fixed order of the Rényi privacy filter; None without adaptive costs.

    Privacy costs chosen after seeing earlier outputs still add up at an order fixed in
    advance, and a sequence that stops anywhere below a limit fixed in advance satisfies
    that limit (Feldman and Zrnic 2021 [partial], Individual privacy accounting via a
    Rényi filter; ``docs/derivations.md`` D1). Choosing the best of several orders
    afterwards is not valid.

    The running total of the filter at outputs y is an epsilon that depends on y:
    with the loss :math:`L` and the sum of costs :math:`R`,
    :math:`e^{(\alpha - 1)(L - R)}` is a supermartingale, so the conversion at the one
    order gives :math:`P(E) \le \int_E e^{\varepsilon(y)}\,dQ(y) + \delta` for
    every event E. For an output-independent guarantee, quote the budget's limit.

    ``order`` is one of ``DEFAULT_ORDERS``, or None for the optimal order of a Gaussian
    mechanism that spends the entire budget.

    Raises:
        InvalidArgumentError: If the budget has no limit, or the order is unknown.
    """
    validate.of_type(bool, adaptive_costs=adaptive_costs)
    if not adaptive_costs:
        if order is not None:
            raise InvalidArgumentError(
                f"filter_order: must be None without adaptive_costs, got {order!r}; "
                "fixed costs may use the best of all orders"
            )
        return None
    if budget.epsilon_max is None:
        raise InvalidArgumentError(
            "budget: must have epsilon_max with adaptive_costs, got None; a privacy "
            "filter needs a limit fixed before the first release"
        )
    if order is None:
        noise = gaussian_noise_std(budget.epsilon_max, budget.delta_max, 1.0, "rdp")
        values = rdp_gaussian(DEFAULT_ORDERS, noise)
        return rdp_to_epsilon(DEFAULT_ORDERS, values, budget.delta_max).order
    validate.number(above=1, filter_order=order)
    if order not in DEFAULT_ORDERS:
        raise InvalidArgumentError(
            f"filter_order: must be one of DEFAULT_ORDERS, got {order!r}; choose e.g. "
            f"{min(DEFAULT_ORDERS, key=lambda known: abs(known - order)):g}"
        )
    return float(order)
