"""The result of an audit and its verdict.

The counts and the confidence level determine the lower bound and the ceiling. Together
with the audited guarantee and the negative controls, these determine the verdict. A
guarantee above the ceiling cannot be refuted with so few replicas: the audit is then
*powerless*, never "passed".
"""

import json
import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal, NamedTuple, get_args

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.corruption_errors import SENSELESS
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.accounting.certificate import CLAIMED, Certificate
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.ledger.entries import SCOPES, Scope
from dfl_unlearn.errors import InvalidArgumentError, StoreCorruptError
from dfl_unlearn.evaluation.audits.epsilon_bounds import (
    epsilon_lower_bound,
    max_auditable_epsilon,
    mu_lower_bound,
    per_sample_guarantee,
)

AuditTest = Literal["many-run", "one-run", "noise"]
Verdict = Literal["consistent", "refuted", "powerless", "invalid"]

TOLERANCE = 0.03
"""Largest relative difference between measured and claimed noise std."""
ENOUGH = 6100
"""Sample size at which correct noise passes ``TOLERANCE`` with probability 99.9 %.

The sample standard deviation of k normal values has the relative error 1 / sqrt(2 k).
"""
_BOUNDS = ("epsilon_lower", "ceiling", "mu_lower", "mu_ceiling")


@dataclass(frozen=True, kw_only=True)
class AuditClaim:
    """The guarantee that an audit tests.

    Attributes:
        epsilon: At least 0.
        delta: In [0, 1).
        scope: The adversary's view.
        noise_std: Stated noise per coordinate, at least 0; None if not stated.
        sensitivity: Stated bound on the shift, at least 0; None if not stated.
        nominal: True if the certificate is heuristic and does not guarantee these
            values.
        mu: Gaussian-DP parameter, at least 0; None if the guarantee is only for this
            epsilon and delta.
    """

    epsilon: float
    delta: float
    scope: Scope
    noise_std: float | None = None
    sensitivity: float | None = None
    nominal: bool = False
    mu: float | None = None

    def __post_init__(self) -> None:
        """Validate the fields."""
        validate.number(at_least=0, epsilon=self.epsilon)
        validate.number(at_least=0, below=1, delta=self.delta)
        validate.one_of(SCOPES, scope=self.scope)
        validate.of_type(bool, nominal=self.nominal)
        for name in ("noise_std", "sensitivity", "mu"):
            if getattr(self, name) is not None:
                validate.number(at_least=0, **{name: getattr(self, name)})

    @property
    def gaussian(self) -> bool:
        """Whether a many-run audit tests mu, which implies epsilon."""
        return self.mu is not None

    @property
    def limit(self) -> float:
        """The value that a many-run audit tests: mu if stated, otherwise epsilon."""
        return self.epsilon if self.mu is None else self.mu

    @classmethod
    def of(cls, certificate: Certificate) -> AuditClaim:
        """Return the guarantee of a certificate, or its nominal values if it has none.

        The exact Gaussian accountant derives epsilon and delta from mu, so they
        determine it. A Rényi curve in general implies no mu.

        Raises:
            InvalidArgumentError: If the certificate has not even a nominal epsilon.
        """
        claimed = certificate.status in CLAIMED
        epsilon = certificate.epsilon if claimed else certificate.nominal_epsilon
        delta = certificate.delta if claimed else certificate.nominal_delta
        if epsilon is None or delta is None:
            raise InvalidArgumentError(
                "certificate: must have an epsilon to audit, got status "
                f"{certificate.status!r} without one; state the guarantee to test"
            )
        mu = None
        if certificate.accountant == "exact_gaussian" and epsilon > 0 and 0 < delta < 1:
            mu = 1 / gaussian_noise_std(epsilon, delta, 1.0)
        return cls(
            epsilon=epsilon,
            delta=delta,
            scope=certificate.scope,
            noise_std=certificate.noise_std,
            sensitivity=certificate.sensitivity,
            nominal=not claimed,
            mu=mu,
        )


@dataclass(frozen=True, kw_only=True)
class AuditResult:
    """Counts of an audit, with the lower bound, ceiling and verdict they imply.

    Attributes:
        claim: The audited guarantee.
        request_id: Id of the forget request.
        test: ``many-run`` distinguishes unlearned from reference replicas; ``one-run``
            guesses the inclusion of canaries in one run; ``noise`` only measures the
            noise. A ``one-run`` audit is only read from a file, with its bounds.
        statistic: Name of the score.
        replicas: Numbers of reference and of unlearned replicas.
        evaluated: Numbers of those on which errors were counted; the others selected
            the statistic and threshold.
        false_positives: Reference replicas classified as unlearned.
        false_negatives: Unlearned replicas classified as reference.
        canaries: For ``one-run``, the number of samples included with probability 1/2.
        guesses: Number of canaries guessed.
        correct: Number of correct guesses.
        gamma: Probability that a lower bound exceeds the true epsilon or mu.
        comparisons: Number of statistics evaluated on the same replicas; ``gamma`` is
            split equally among them.
        threshold: Threshold on the score, or None.
        above: Whether scores above the threshold are classified as unlearned.
        noise_std_measured: Measured noise per coordinate, or None.
        noise_samples: Sample size of that measurement.
        noise_flaws: Messages about noise that is wrongly shared or wrongly independent.
        shift_measured: Distance between the unlearned and the reference mean, or None.
        shift_slack: The part of it that noise explains, at confidence ``1 - gamma``.
        negative_controls: Audits of deliberately broken releases.
        label: For a negative control, what was broken.
        seeds: Labels of the replicas' RNG trees.
        versions: Software versions needed to reproduce the result.
        epsilon_lower: Lower bound on epsilon implied by the counts; computed.
        ceiling: Lower bound that an error-free distinguisher would give; computed.
        mu_lower: Lower bound on the Gaussian-DP parameter mu from the same counts; 0
            unless the test is ``many-run``; computed.
        mu_ceiling: The same for an error-free distinguisher; computed.
    """

    claim: AuditClaim
    request_id: str
    test: AuditTest = "many-run"
    statistic: str
    replicas: tuple[int, int]
    evaluated: tuple[int, int]
    false_positives: int = 0
    false_negatives: int = 0
    canaries: int = 0
    guesses: int = 0
    correct: int = 0
    gamma: float
    comparisons: int = 1
    threshold: float | None = None
    above: bool = True
    noise_std_measured: float | None = None
    noise_samples: int = 0
    noise_flaws: tuple[str, ...] = ()
    shift_measured: float | None = None
    shift_slack: float = 0.0
    negative_controls: tuple[AuditResult, ...] = ()
    label: str = ""
    seeds: tuple[str, ...]
    versions: Mapping[str, str]
    epsilon_lower: float = field(init=False)
    ceiling: float = field(init=False)
    mu_lower: float = field(init=False)
    mu_ceiling: float = field(init=False)

    def __post_init__(self) -> None:
        """Validate the counts and compute the lower bounds and the ceilings.

        Raises:
            InvalidArgumentError: If counts contradict each other or the test.
        """
        validate.of_type(AuditClaim, claim=self.claim)
        validate.identifier(request_id=self.request_id)
        validate.one_of(get_args(AuditTest), test=self.test)
        validate.of_type(str, statistic=self.statistic, label=self.label)
        validate.of_type(bool, above=self.above)
        validate.number(above=0, below=1, gamma=self.gamma)
        validate.integer(at_least=1, comparisons=self.comparisons)
        validate.integer(at_least=0, noise_samples=self.noise_samples)
        validate.integer(at_least=0, canaries=self.canaries, correct=self.correct)
        validate.integer(
            at_least=self.correct, at_most=self.canaries, guesses=self.guesses
        )
        validate.number(at_least=0, shift_slack=self.shift_slack)
        if len(self.replicas) != 2 or len(self.evaluated) != 2:
            raise InvalidArgumentError(
                "replicas and evaluated: must be two numbers each, reference first, "
                f"got {self.replicas!r} and {self.evaluated!r}"
            )
        for trained, counted in zip(self.replicas, self.evaluated, strict=True):
            validate.integer(at_least=0, replicas=trained)
            validate.integer(at_least=0, at_most=trained, evaluated=counted)
        for name in ("noise_std_measured", "shift_measured"):
            if getattr(self, name) is not None:
                validate.number(at_least=0, **{name: getattr(self, name)})
        if self.threshold is not None:
            validate.number(threshold=self.threshold)
        for control in self.negative_controls:
            validate.of_type(AuditResult, negative_controls=control)
        for text in (*self.seeds, *self.noise_flaws):
            validate.of_type(str, text=text)
        for name, version in self.versions.items():
            validate.of_type(str, versions=name, version=version)
        for name, bound in zip(_BOUNDS, self._compute_bounds(), strict=True):
            object.__setattr__(self, name, bound)

    @property
    def tested(self) -> tuple[float, float]:
        """The (epsilon, delta) under test; per sample for ``one-run``."""
        if self.test == "one-run":
            return per_sample_guarantee(self.claim.epsilon, self.claim.delta)
        return self.claim.epsilon, self.claim.delta

    @property
    def noise_holds(self) -> bool | None:
        """Whether the measured noise matches the stated noise; None if unknown."""
        measured, claimed = self.noise_std_measured, self.claim.noise_std
        if measured is None or claimed is None or self.noise_samples < ENOUGH:
            return None
        return abs(measured - claimed) <= TOLERANCE * claimed

    @property
    def shift_holds(self) -> bool | None:
        """Whether the measured shift is consistent with its bound; None if unknown."""
        measured, claimed = self.shift_measured, self.claim.sensitivity
        if measured is None or claimed is None:
            return None
        return measured - self.shift_slack <= claimed

    @property
    def verdict(self) -> Verdict:
        """The verdict; refuting evidence takes precedence over lack of power.

        ``refuted`` if a lower bound exceeds the stated epsilon or mu, the noise is too
        small or flawed, or the shift exceeds its bound. ``powerless`` if the tested
        value is at or above its ceiling, or too few noise values were measured.
        ``invalid`` if a negative control was not detected or the noise is *larger* than
        stated. Otherwise ``consistent``.
        """
        measured, claimed = self.noise_std_measured, self.claim.noise_std
        too_small = self.noise_holds is False and (measured or 0.0) < (claimed or 0.0)
        comparison = self._comparison()
        if (
            comparison.lower > comparison.claimed
            or self.epsilon_lower > self.tested[0]
            or too_small
            or self.shift_holds is False
            or self.noise_flaws
        ):
            return "refuted"
        if self.test == "noise":
            if self.noise_holds is None:
                return "powerless"
        elif comparison.ceiling <= comparison.claimed:
            return "powerless"
        if self.noise_holds is False or any(
            control.verdict != "refuted" for control in self.negative_controls
        ):
            return "invalid"
        return "consistent"

    def __str__(self) -> str:
        """Return the audit as a block of text."""
        return "\n".join(
            validate.strip_control_chars(line) for line in self._format_lines()
        )

    def to_json(self) -> str:
        """Return the fields, the verdict and ``format`` as one JSON object."""
        return json.dumps({"format": 2, **self._to_dict()}, indent=2, allow_nan=False)

    @classmethod
    def from_json(cls, text: str) -> AuditResult:
        """Parse the output of ``to_json``.

        An audit without a claim on mu keeps its verdict.

        Raises:
            StoreCorruptError: If a field is missing, unknown or not allowed, or if
                bound, ceiling or verdict do not follow from the counts.
        """
        try:
            record = from_json(text)
            return _result_from_dict(record, record.pop("format"))
        except SENSELESS as error:
            raise StoreCorruptError(
                "audit.json: must be an audit of a known format, got: "
                f"{validate.strip_control_chars(str(error))[:200]}; restore it from a "
                "copy"
            ) from error

    def _comparison(self) -> _Comparison:
        if self.test == "many-run" and self.claim.gaussian:
            return _Comparison("μ", self.claim.limit, self.mu_lower, self.mu_ceiling)
        return _Comparison("ε", self.tested[0], self.epsilon_lower, self.ceiling)

    def _compute_bounds(self) -> tuple[float, float, float, float]:
        """Return the values of the fields in ``_BOUNDS``."""
        gamma = self.gamma / self.comparisons
        n0, n1 = self.evaluated
        wrong, missed = self.false_positives, self.false_negatives
        if self.test != "many-run" and (wrong or missed):
            raise InvalidArgumentError(
                f"false_positives and false_negatives: must be 0 with {self.test!r}, "
                f"got {wrong!r} and {missed!r}"
            )
        if self.test != "one-run" and (self.canaries or self.guesses or self.correct):
            raise InvalidArgumentError(
                f"canaries, guesses and correct: must be 0 with {self.test!r}, got "
                f"{self.canaries!r}, {self.guesses!r} and {self.correct!r}"
            )
        if self.test == "many-run":
            delta = self.claim.delta
            return (
                epsilon_lower_bound(wrong, n0, missed, n1, delta, gamma),
                max_auditable_epsilon(n0, n1, delta, gamma),
                mu_lower_bound(wrong, n0, missed, n1, gamma),
                mu_lower_bound(0, n0, 0, n1, gamma),
            )
        return 0.0, 0.0, 0.0, 0.0

    def _to_dict(self) -> dict[str, Any]:
        record: dict[str, Any] = {
            f.name: getattr(self, f.name)
            for f in fields(self)
            if f.name not in ("claim", "negative_controls")
        }
        return {
            "claim": asdict(self.claim),
            **record,
            "versions": dict(self.versions),
            "negative_controls": [c._to_dict() for c in self.negative_controls],
            "verdict": self.verdict,
        }

    def _format_lines(self) -> list[str]:
        claim, (n0, n1) = self.claim, self.evaluated
        kind = "nominal claim" if claim.nominal else "claim"
        lines = [
            f"AUDIT  request {self.request_id}  scope {claim.scope}  {kind} "
            f"({_format_epsilon_delta(claim.epsilon, claim.delta)})  statistic "
            f"{self.statistic}"
        ]
        symbol, claimed, lower, ceiling = self._comparison()
        bounds = (
            f"  {symbol} lower bound {_format_rounded_down(lower, 3)} "
            f"({100 * (1 - self.gamma):g} %)    ceiling of this audit "
            f"{_format_rounded_down(ceiling, 2)}    verdict: "
            f"{self._verdict_text()}"
        )
        if self.test == "one-run":
            lines += [
                "  tested: inclusion of one record "
                f"({_format_epsilon_delta(*self.tested)})",
                f"  canaries {self.canaries}   guesses {self.guesses}   correct "
                f"{self.correct}",
                bounds,
            ]
        elif self.test == "many-run":
            trained = f"{self.replicas[0]}+{self.replicas[1]}"
            if claim.gaussian:
                lines.append(f"  tested: Gaussian DP with μ={round_up(claimed, 4):g}")
            lines += [
                f"  replicas {trained} (evaluated {n0}+{n1})   FP "
                f"{self.false_positives}   FN {self.false_negatives}",
                bounds,
            ]
        else:
            lines.append(f"  verdict: {self._verdict_text()}")
        lines += self._noise_text()
        lines += [_control_text(control) for control in self.negative_controls]
        if self.test == "many-run" and not self.negative_controls and not self.label:
            lines.append("  negative control: not run")
        return lines

    def _verdict_text(self) -> str:
        verdict = self.verdict
        if verdict == "refuted":
            return "REFUTED"
        if verdict == "powerless" and self.test == "noise":
            return (
                f"audit powerless: {self.noise_samples:,} numbers < {ENOUGH:,} needed"
            )
        if verdict == "powerless":
            _, claimed, _, ceiling = self._comparison()
            return (
                f"audit powerless: ceiling {_format_rounded_down(ceiling, 2)} < "
                f"claimed {round_up(claimed, 4):g}"
            )
        return verdict

    def _noise_text(self) -> list[str]:
        parts = []
        if self.noise_std_measured is not None:
            claimed = self.claim.noise_std
            against = "" if claimed is None else f" vs claimed {claimed:.4g}"
            found = {True: "", False: " → NOT AS CLAIMED", None: " → not decided"}
            parts.append(
                f"σ measured {self.noise_std_measured:.4g}{against} "  # noqa: RUF001
                f"(n·p = {self.noise_samples:,}){found[self.noise_holds]}"
            )
        if self.shift_measured is not None:
            claimed = self.claim.sensitivity
            slack = f" (noise {self.shift_slack:.3g})" if self.shift_slack else ""
            sign = ">" if self.shift_holds is False else "≤"
            against = "" if claimed is None else f" {sign} Δ {claimed:.4g}"
            parts.append(f"shift {self.shift_measured:.3g}{slack}{against}")
        lines = ["  noise check: " + "   ".join(parts)] if parts else []
        return lines + [f"  noise flaw: {flaw}" for flaw in self.noise_flaws]


class _Comparison(NamedTuple):
    """The parameter that an audit tests, with its stated value and its bounds."""

    symbol: str
    claimed: float
    lower: float
    ceiling: float


def _control_text(control: AuditResult) -> str:
    hits = control.evaluated[1] - control.false_negatives
    counts = f"FP {control.false_positives}, TP {hits}"
    if control.test == "one-run":
        counts = f"correct {control.correct} of {control.guesses}"
    inside = f"{control.label}; {counts}" if control.label else counts
    found = "detected" if control.verdict == "refuted" else "NOT DETECTED"
    symbol, _, lower, _ = control._comparison()
    return (
        f"  negative control ({inside}): {symbol} lower bound "
        f"{_format_rounded_down(lower, 2)} → {found}"
    )


def _format_epsilon_delta(epsilon: float, delta: float) -> str:
    return f"ε={round_up(epsilon):g}, δ={round_up(delta):g}"


def _format_rounded_down(value: float, digits: int) -> str:
    """Format a number with ``digits`` decimals, rounded down."""
    return f"{math.floor(value * 10**digits) / 10**digits:.{digits}f}"


def _result_from_dict(record: dict[str, Any], version: int) -> AuditResult:
    bounds = _BOUNDS[:2] if version == 1 else _BOUNDS
    names = {f.name for f in fields(AuditResult) if f.init} | {*bounds, "verdict"}
    if version not in (1, 2) or set(record) != names:
        raise InvalidArgumentError(
            f"format must be 1 or 2 with exactly its fields, got format {version!r} "
            f"and a difference in {sorted(set(record) ^ names)}"
        )
    derived = {name: record.pop(name) for name in (*bounds, "verdict")}
    record["claim"] = AuditClaim(**record["claim"])
    record["negative_controls"] = [
        _result_from_dict(c, version) for c in record["negative_controls"]
    ]
    given: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in record.items()
    }
    result = AuditResult(**given)
    if result.test == "one-run":  # its bounds on epsilon are not computed again
        for name in _BOUNDS[:2]:
            validate.number(at_least=0, **{name: derived[name]})
            object.__setattr__(result, name, derived[name])
    for name in bounds:
        # Another SciPy may round its quantiles differently in the last digits.
        if not math.isclose(
            derived[name], getattr(result, name), rel_tol=1e-9, abs_tol=1e-9
        ):
            raise InvalidArgumentError(
                f"{name}: must be {getattr(result, name)!r} with these counts, got "
                f"{derived[name]!r}"
            )
    if derived["verdict"] != result.verdict:
        raise InvalidArgumentError(
            f"verdict: must be {result.verdict!r} with these counts, got "
            f"{derived['verdict']!r}"
        )
    return result
