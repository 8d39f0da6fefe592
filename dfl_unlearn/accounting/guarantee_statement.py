"""The words for a guarantee, in every table, legend, summary, ledger and receipt."""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from dfl_unlearn._core.stats import round_up

NO_CLAIM = "none"
STATUSES = (
    "",
    NO_CLAIM,
    "heuristic",
    "pending",
    "vacuous",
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
VACUOUS_ABOVE = 50
"""Above this epsilon, an event of probability e^-50 < 10^-21 may become certain."""
SOME_PARAMETERS = "part of the model"
PER_REQUEST, WHOLE_STREAM = "per request", "for the whole stream"
"""The spans of a stream's epsilon: each request on its own, or all together."""
_CONDITIONAL = "certified_conditional"


@dataclass(frozen=True, kw_only=True, order=True)
class GuaranteeStatement:
    """What a result guarantees, apart from the value of its epsilon.

    Attributes:
        status: What holds now. It is the certificate's status, but ``heuristic`` if
            that has ended or was refuted, and ``vacuous`` if its epsilon bounds
            nothing. It is ``none`` without a certificate, and "" without a request.
        is_exact: Whether the certificate claims ε = δ = 0, if only under conditions.
        limits: What it covers, if that is less than all peers' whole final models.
        has_ended: Whether it held when it was issued, but not after a later event.
        is_refuted: Whether it is called exact, but still depends on the forget set.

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

    @classmethod
    def of_status(cls, status: str, scope: str = "joint") -> GuaranteeStatement:
        """Return the statement where only a status and a scope were stored."""
        limits = (SCOPE_LIMITS[scope],) if scope in SCOPE_LIMITS else ()
        return cls(status=status, is_exact=status == "exact", limits=limits)

    @classmethod
    def weakest(cls, given: Iterable[GuaranteeStatement]) -> GuaranteeStatement:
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
        )

    def refuted(self) -> GuaranteeStatement:
        """Return the statement after a measurement has refuted its exactness."""
        return replace(self, status="heuristic", is_exact=False, is_refuted=True)

    def at_epsilon(self, epsilon: float | None) -> GuaranteeStatement:
        """Return the statement as ``vacuous`` if this epsilon bounds nothing."""
        if self.holds and (epsilon or 0) > VACUOUS_ABOVE:
            return replace(self, status="vacuous")
        return self

    @property
    def holds(self) -> bool:
        """Whether it is a guarantee, if only a conditional or a limited one."""
        return _rank(self.status) >= _rank(_CONDITIONAL)

    @property
    def is_vacuous(self) -> bool:
        """Whether its epsilon is proven, but too large to bound anything."""
        return self.status == "vacuous"

    @property
    def has_epsilon(self) -> bool:
        """Whether its epsilon is proven, however large it is."""
        return self.holds or self.is_vacuous

    @property
    def look(self) -> str:
        """The status whose fill and colour it gets in figures and reports."""
        if self.is_vacuous:
            return "heuristic"
        return _CONDITIONAL if self.holds and self.limits else self.status

    @property
    def mark(self) -> str:
        """Its letter in a paper's table; in parentheses if conditional or limited."""
        if not self.holds:
            return "N" if self.status == NO_CLAIM else self.look[:1].upper()
        letter = "E" if self.is_exact else "C"
        return f"({letter})" if self.look == _CONDITIONAL else letter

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
            # A result has one scope, so several are those of different results.
            scopes = " or ".join(x for x in self.limits if x != SOME_PARAMETERS)
            part = SOME_PARAMETERS * (SOME_PARAMETERS in self.limits)
            words += f" for {' and '.join(filter(None, (scopes, part)))}"
        if self.status == _CONDITIONAL:
            words += ", conditional"
        return words

    def with_epsilon(
        self,
        epsilon: float | None,
        delta: float | None = None,
        *,
        span: str = "",
    ) -> str:
        """Return the words, followed by an epsilon if that says more than they do.

        A stream's epsilon has a ``span``: ``PER_REQUEST`` or ``WHOLE_STREAM``.
        """
        if epsilon is None or self.is_exact or not self.has_epsilon:
            return str(self)
        words = f"{self}, ε = {round_up(epsilon):g}"
        words += f", δ = {delta:g}" if delta else ""
        return f"{words} {span}".rstrip()


NO_REQUEST = GuaranteeStatement()
"""The statement for the original and the retrained models."""


def strongest_first(given: Iterable[GuaranteeStatement]) -> list[GuaranteeStatement]:
    """Return one statement for each wording, as a legend lists them."""
    by_words = {str(one): one for one in sorted(given) if one.status}
    return sorted(by_words.values(), key=lambda one: one.strength, reverse=True)


def _rank(status: str) -> int:
    """Return the place in ``STATUSES``; a ledger entry's own text counts as least."""
    return STATUSES.index(status) if status in STATUSES else 0
