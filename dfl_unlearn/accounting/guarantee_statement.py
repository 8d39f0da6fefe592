"""The words for a guarantee, in every table, legend, summary, ledger and receipt."""

from collections.abc import Iterable
from dataclasses import dataclass

from dfl_unlearn._core.stats import round_up

NO_CLAIM = "none"
STATUSES = (
    "",
    NO_CLAIM,
    "heuristic",
    "pending",
    "certified_conditional",
    "certified",
    "exact",
)
"""From the weakest to the strongest; "" stands for models that served no request."""
SCOPE_LIMITS = {
    "release": "one peer's model",
    "view": "one peer's messages",
    "transcript": "the token's messages",
}
"""What a scope covers, if that is less than the final models of all peers."""
SOME_PARAMETERS = "part of the model"
_CONDITIONAL = "certified_conditional"


@dataclass(frozen=True, kw_only=True, order=True)
class GuaranteeStatement:
    """What a result guarantees, apart from the value of its epsilon.

    Attributes:
        status: The certificate's status, ``none`` without one, or "" without a request.
        is_exact: Whether the certificate claims ε = δ = 0, if only under conditions.
        limits: What it covers, if that is less than all peers' whole final models.
        has_ended: Whether it held when it was issued, but not after a later event.
        is_refuted: Whether it is called exact, but still depends on the forget set.
        is_vacuous: Whether its epsilon bounds nothing. Only figures set it, since a
            table shows the value and has a note.

    Example:
        >>> print(GuaranteeStatement(status="certified_conditional", is_exact=True))
        exact, conditional
        >>> GuaranteeStatement.of_status("certified", "release").with_epsilon(0.5)
        "certified for one peer's model, ε = 0.5"
    """

    status: str = ""
    is_exact: bool = False
    limits: tuple[str, ...] = ()
    has_ended: bool = False
    is_refuted: bool = False
    is_vacuous: bool = False

    @classmethod
    def of_status(cls, status: str, scope: str = "joint") -> "GuaranteeStatement":
        """Return the statement where only a status and a scope were stored."""
        limits = (SCOPE_LIMITS[scope],) if scope in SCOPE_LIMITS else ()
        return cls(status=status, is_exact=status == "exact", limits=limits)

    @classmethod
    def weakest(cls, given: Iterable["GuaranteeStatement"]) -> "GuaranteeStatement":
        """Return what holds for all of several results; no certificate for none."""
        statements = list(given)
        if not statements:
            return cls(status=NO_CLAIM)
        status = min((one.status for one in statements), key=_rank)
        return cls(
            status=status,
            is_exact=all(one.is_exact for one in statements),
            limits=tuple(sorted({x for one in statements for x in one.limits})),
            has_ended=any(x.has_ended for x in statements if x.status == status),
            is_refuted=any(one.is_refuted for one in statements),
            is_vacuous=any(one.is_vacuous for one in statements),
        )

    @property
    def holds(self) -> bool:
        """Whether it is a guarantee, if only a conditional or a limited one."""
        return _rank(self.status) >= _rank(_CONDITIONAL) and not self.is_refuted

    @property
    def look(self) -> str:
        """The status whose fill and colour it gets in figures and reports."""
        if self.is_refuted or self.is_vacuous:
            return "heuristic"
        return _CONDITIONAL if self.holds and self.limits else self.status

    @property
    def strength(self) -> tuple[int, int]:
        """A key that sorts the weakest statement first."""
        return _rank(self.look), self.is_exact

    def __str__(self) -> str:
        """Return the words, e.g. ``exact, conditional``; "" without a request."""
        if self.is_refuted:
            return "exact, REFUTED"
        if self.status == NO_CLAIM:
            return "no certificate"
        if not self.holds:
            return f"{self.status}, guarantee ended" if self.has_ended else self.status
        words = "exact" if self.is_exact else "certified"
        if self.limits:
            words += f" for {' and '.join(self.limits)}"
        if self.status == _CONDITIONAL:
            words += ", conditional"
        if self.is_vacuous:
            words += ", vacuous"
        return words

    def with_epsilon(self, epsilon: float | None) -> str:
        """Return the words, followed by an epsilon if that says more than they do."""
        if epsilon is None or self.is_exact or not self.holds:
            return str(self)
        return f"{self}, ε = {round_up(epsilon):g}"


NO_REQUEST = GuaranteeStatement()
"""The statement for the original and the retrained models."""


def strongest_first(given: Iterable[GuaranteeStatement]) -> list[GuaranteeStatement]:
    """Return one statement for each wording, as a legend lists them."""
    by_words = {str(one): one for one in sorted(given) if one.status}
    return sorted(by_words.values(), key=lambda one: one.strength, reverse=True)


def _rank(status: str) -> int:
    """Return the place in ``STATUSES``; a ledger entry's own text counts as least."""
    return STATUSES.index(status) if status in STATUSES else 0
