"""Unlearning certificates: the guarantee, its assumptions and its limitations.

The status is derived from the source of each assumption and from whether it held. A
certificate describes the algorithm as this program ran it; the weights alone prove
nothing to a third party.

References:
    Bertran et al. (2024), Reconstruction attacks on machine unlearning: simple models
    are vulnerable (before/after comparison).
    Gupta et al. (2021), Adaptive machine unlearning (requests chosen after releases).
"""

import html
import json
import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, Literal, get_args, get_origin

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import SPLIT_BY_ID, Assumption, Source, State
from dfl_unlearn._core.files.corruption_errors import SENSELESS
from dfl_unlearn._core.files.strict_json import from_json
from dfl_unlearn._core.notes import Note
from dfl_unlearn._core.roster import Roster
from dfl_unlearn._core.stats import round_up
from dfl_unlearn._core.terminal_text import terminal_width, wrap_indented
from dfl_unlearn.accounting.certificate_evidence import without_measured_value
from dfl_unlearn.accounting.gaussian import gaussian_delta
from dfl_unlearn.accounting.guarantee_statement import (
    NO_CLAIM,
    SOME_PARAMETERS,
    VACUOUS_ABOVE,
    GuaranteeStatement,
)
from dfl_unlearn.accounting.ledger.account_names import by_name
from dfl_unlearn.accounting.ledger.entries import (
    SCOPES,
    NoiseMode,
    Observer,
    Scope,
    observer_peers,
)
from dfl_unlearn.accounting.mechanisms import GaussianMechanism, check_scale
from dfl_unlearn.accounting.rdp import RdpCurve, rdp_to_epsilon
from dfl_unlearn.accounting.references import EMPTY_POSITIONS as EMPTY_POSITIONS
from dfl_unlearn.accounting.references import NEVER_HAD as NEVER_HAD
from dfl_unlearn.accounting.references import (
    UnstatedReference,
    reference_in_notes,
    reference_note,
)
from dfl_unlearn.errors import InvalidArgumentError, StoreCorruptError
from dfl_unlearn.migrations.opened.certificates import upgraded_certificate
from dfl_unlearn.rng import RngTree

__all__ = ["Assumption", "Certificate", "Status", "certify", "status_from_assumptions"]

Status = Literal["exact", "certified", "certified_conditional", "heuristic", "pending"]
Bound = Literal["none", "a_priori", "a_posteriori", "capped", "trajectory", "stated"]
Accountant = Literal["exact_gaussian", "rdp", "none"]

CLAIMED: tuple[Status, ...] = ("exact", "certified", "certified_conditional")
"""Statuses that carry an (epsilon, delta) guarantee."""

_ADAPTIVE_NAME = "request may depend on released models"
ADAPTIVE = f"{_ADAPTIVE_NAME}: the guarantee covers requests fixed in advance only"
PRIVATE_BEFORE = "releases before an adaptive request"
"""Name of a stored assumption that extends a guarantee to adaptive requests."""
KEPT_STATE = "pre-request state is kept at peers"
POST_PROCESSING = "later events are post-processing"
NO_LATER_EXCHANGE = "no later exchange of models"
"""Names of the assumptions that fail when a later event ends a guarantee."""
NOT_REFUTED = "no dependence on the forget set was measured"
"""Name of the assumption that fails when a claim of exactness is refuted."""
_WEAKNESS = "weak:"
WEAK = f"{_WEAKNESS} ε > 10"
VACUOUS = (
    f"vacuous: ε > {VACUOUS_ABOVE} bounds nothing, since it allows a test that detects "
    "the forget set almost without error"
)
SEES: dict[Scope, str] = {
    "release": "observers who see only one peer's final model",
    "joint": "observers who see only the peers' final models",
    "view": "observers who see only one peer's incoming messages after the request",
    "view_joint": "observers who see every message after the request, but nothing "
    "from before it",
    "transcript": "observers who see only the transcript of the token walk",
}
"""The observers that a guarantee protects against, by scope."""
_NOT_COVERED = (
    "before/after comparison: an observer with models from both before and after the "
    "request learns about the forget set",
    "messages sent before the request are not recalled; peers are assumed to delete "
    "honestly",
)
_ADAPTIVE = "adaptive requests: requests chosen after seeing released models"
_ARITHMETIC: dict[NoiseMode, str] = {
    "simulated": "finite precision: the proof assumes real arithmetic and ideal noise, "
    "whereas this is a floating-point simulation with a pseudorandom generator",
    "secure": "finite precision before the noise: the value that is rounded to the "
    "grid and its sensitivity bound are computed in float64; timing and memory side "
    "channels of the noise sampler are not covered either",
}
SECRET_NOISE = Assumption(
    name="secret noise",
    value="128 bits",
    source="set",
    note="a secret from the operating system keys the noise; whoever holds the run or "
    "its folder has that secret, until the folder is erased",
)
"""Marks a certificate whose simulated noise does not follow a stated seed."""
_STATED = (
    "sensitivity: the claim of the protocol's author, which the package has not "
    "checked; an audit can test it"
)
_SEEDED = (
    "observers who know the stated seed, from which they can recompute and subtract "
    "the noise (not for deployment)"
)
_CORRELATED = "correlated data: what the remaining data reveal about the forget set"
_PARTITION = (
    "the partition and the held-out test set, which may depend on forgotten labels: "
    "the guarantee compares the peers' training sets as they were partitioned"
)
_FORMAT = 3
_FOLDER = "folder_exposure"
"""The kind and the stored key of the lines of ``exposure`` on a run folder's files."""


def certificate_limitations(
    *modes: NoiseMode, adaptive: bool = True, before: bool = True
) -> tuple[str, ...]:
    """Return the limitations that are printed on every certificate, one sentence each.

    Each noise mode adds one on finite precision. Pass ``adaptive=False`` if an
    assumption extends the guarantee to adaptive requests, and ``before=False`` if
    messages sent before the request are covered as well.
    """
    return (
        *(_NOT_COVERED if before else ()),
        *([_ADAPTIVE] if adaptive else []),
        *(_ARITHMETIC[mode] for mode in modes),
        _PARTITION,
        _CORRELATED,
    )


def status_from_assumptions(
    assumptions: Sequence[Assumption], *, adaptive: bool = False, exact: bool = False
) -> Status:
    """Return the certificate status implied by a set of assumptions.

    ``adaptive`` and ``exact`` are as in ``certify``.

    Returns:
        ``heuristic`` if any assumption is violated or estimated. Otherwise
        ``certified_conditional`` if any is assumed or unknown, or the request is
        adaptive. Otherwise ``exact`` or ``certified``.
    """
    if any(a.state == "violated" or a.source == "estimated" for a in assumptions):
        return "heuristic"
    if adaptive or any(map(limits_status, assumptions)):
        return "certified_conditional"
    return "exact" if exact else "certified"


def limits_status(assumption: Assumption) -> bool:
    """Return whether an assumption keeps a status below ``certified``."""
    return assumption.state != "held" or assumption.source in ("estimated", "assumed")


def epsilon_notes(epsilon: float | None) -> tuple[str, ...]:
    """Return the notes on an epsilon that is weak, or too large to bound anything."""
    limits = {WEAK: 10, VACUOUS: VACUOUS_ABOVE}
    return tuple(note for note, limit in limits.items() if (epsilon or 0) > limit)


def weak_delta_note(delta: float, samples: int, whose: str) -> str:
    """Return why a delta is too large for a number of samples, or ""."""
    if delta * samples < 1:
        return ""
    return (
        f"{_WEAKNESS} δ = {delta:g} is not below 1/n = {1 / samples:.3g} (n = "
        f"{samples} samples of {whose}): a mechanism that reveals one of them would "
        "satisfy this guarantee"
    )


@dataclass(frozen=True, kw_only=True)
class Certificate:
    """The unlearning guarantee of a released outcome, built by ``certify``.

    Attributes:
        status: ``exact``, ``certified``, ``certified_conditional`` or ``heuristic``
            (see ``status_from_assumptions``); ``pending`` until all peers have applied
            the correction. ``heuristic`` and ``pending`` carry no guarantee. This is
            what was proven; ``statement.status`` also tells if that is ``vacuous``.
        method: Registered name of the protocol.
        request_id: The forget request.
        group_size: Size of the forget set, or None if not disclosed.
        scope: The observer's view: ``release`` is one peer's final model, ``joint`` all
            final models.
        adjacency: The neighbouring relation: a run that unlearned the forget set versus
            ``reference``, which never had it.
        epsilon: Upper bound; 0 if exact, None if the status carries no guarantee.
        delta: As for ``epsilon``.
        nominal_epsilon: The epsilon that would hold if the issues in ``reasons`` were
            resolved. It is not a guarantee, and is None if ``epsilon`` is set.
        nominal_delta: As for ``nominal_epsilon``.
        sensitivity: Bound on the L2 distance between the two runs before noise, at
            least 0.
        bound: Source of that bound: ``none``, ``a_priori`` (public constants only),
            ``a_posteriori`` (the measured residual), ``capped`` (the residual, checked
            against a public bound), ``trajectory`` (see
            ``accounting.bounds.rewind_sensitivity``) or ``stated`` (the claim of a
            protocol's author).
        noise_std: Standard deviation of the noise per coordinate.
        noise_mode: ``simulated`` noise is pseudorandom, keyed by the run's secret or
            its stated seed. All of ``secure`` noise comes from the operating system, so
            that not even the run can repeat it.
        numerics: ``idealized`` if float64 stands in for real numbers; ``grid`` if the
            release, noise included, is exactly on a grid.
        accountant: The accountant that computed epsilon.
        rdp_orders: The A Rényi orders, with the ``rdp`` accountant.
        rdp: RDP bounds at these orders, shape ``(A,)``.
        order_at_edge: Whether a wider range of orders might give a smaller epsilon.
        assumptions: Every constant and condition that the guarantee assumes.
        reasons: Why the status is not ``exact`` or ``certified``.
        observers: The observers of the release.
        pending_peers: Peers that have not applied the correction yet.
        exposure: Information that was seen before the request or is still stored.
        covers: Parameter groups that the guarantee covers.
        notes: Additional remarks. They do not affect a stated guarantee.
        reference: What the outcome is indistinguishable from, in words. If it is not
            given, it is taken from a note that begins with "the reference is", up to
            the first ";" or ", not". Without such a note, the certificate claims a run
            that never had the forget set.
        adaptive: Whether the request was chosen after seeing released models.
        peer_names: The name at each position that ``observers`` and ``pending_peers``
            count; empty if the peers have no names.

    Example:
        >>> from dfl_unlearn import ForgetRequest, PeerData, SimulationConfig
        >>> from dfl_unlearn import simulate, unlearn
        >>> data = PeerData.load("digits", peers=4)
        >>> run = simulate("ring", data, "logistic", SimulationConfig(rounds=2))
        >>> unlearn(run, ForgetRequest.samples(1, [0]), "retrain").certificate.status
        'exact'

    **The scope of a walk.** The scope ``transcript`` covers the messages of an
    ``rr-du`` walk if both runs start from the same trained model, which is not an
    unlearning guarantee.

    **Departed peers.** In the ``reference``, "among the remaining peers" means that
    they take no part. "With the departing peer as a relay" means that the requesting
    peer passes messages on in the reference too, and leaves afterwards. "Without the
    data of the peers that had left" means that their samples are missing too, although
    nobody asked to forget them.

    **Later events.** A guarantee survives an event only if that is known to be
    post-processing; ``run.events`` lists what each has read. Older state is what was
    stored before the noise was added, and still depends on the forget set.

    - After a certified request that starts from older state, an earlier guarantee holds
      with the larger epsilon and delta of the two, if the later scope covers the
      earlier one. The ledger composes both releases.
    - After any other request that starts from older state and is not ``exact``, it is
      ``heuristic``. If that request adds no noise, the ledger's epsilon is infinite.
    - After ``run.replaced`` with other models or with forgotten samples, it is
      ``heuristic``. The ledger does not change, since it records only releases.
    - After ``run.replaced`` with other training settings, the bounds that assume one
      uniform training no longer apply. ``r2d``, ``langevin`` and ``pairwise_epsilon``
      then lower their status or reject the run.

    **Other sources of dependence.** The inherited values that ``saw`` declares include
    arrays that the module or the loss holds, parameters that ``start="fresh"`` cannot
    redraw, and a language model's tokenizer. Three rare cases lower the status too:

    - Buffers that the module updates as it runs, except those of batch normalization,
      make it ``heuristic``. Keep them constant.
    - Labels that count as a regression only because of the forget set make it
      ``heuristic``. Give ``num_classes=0``.
    - A regression that was inferred from integers written like ``2.0`` in a CSV file
      makes it conditional. Give ``num_classes=0``.

    All peers share a table's statistics, the default settings and the classes from the
    first round. If the forget set had a part in them, a peer that misses the correction
    is ``pending`` even if no message could have reached it. An erasure receipt says if
    retraining has kept such settings or classes.

    **Requests that depend on results.** To try several values of ``residual_cap`` that
    were fixed in advance without making the certificate conditional, use
    ``dfl_unlearn.experiment.run_unlearning.planned``.
    """

    status: Status
    method: str
    request_id: str
    group_size: int | None
    scope: Scope
    adjacency: Literal["unlearn"] = "unlearn"
    epsilon: float | None
    delta: float | None
    nominal_epsilon: float | None
    nominal_delta: float | None
    sensitivity: float
    bound: Bound
    noise_std: float
    noise_mode: NoiseMode = "simulated"
    numerics: Literal["idealized", "grid"] = "idealized"
    accountant: Accountant
    rdp_orders: tuple[float, ...] = ()
    rdp: tuple[float, ...] = ()
    order_at_edge: bool = False
    assumptions: tuple[Assumption, ...]
    reasons: tuple[str, ...]
    observers: tuple[Observer, ...]
    pending_peers: tuple[int, ...] = ()
    exposure: tuple[str, ...] = ()
    covers: tuple[str, ...] = ("all",)
    notes: tuple[str, ...] = ()
    reference: str = ""
    adaptive: bool = False
    peer_names: tuple[str, ...] = field(default=(), compare=False)

    def __post_init__(self) -> None:
        """Reject a certificate that states more than its assumptions support."""
        for name, allowed in _CHOICES.items():
            validate.one_of(allowed, **{name: getattr(self, name)})
        validate.of_type(str, method=self.method, reference=self.reference)
        validate.of_type(bool, order_at_edge=self.order_at_edge, adaptive=self.adaptive)
        validate.identifier(request_id=self.request_id)
        if self.group_size is not None:
            validate.integer(at_least=1, group_size=self.group_size)
        for peer in self.pending_peers:
            validate.integer(at_least=0, pending_peers=peer)
        for observer in self.observers:
            validate.of_type(str, observers=observer)
            observer_peers(observer)
        for text in (
            *self.reasons,
            *self.exposure,
            *self.covers,
            *self.notes,
            *self.peer_names,
        ):
            validate.of_type(str, text=text)
        if not self.reference or isinstance(self.reference, UnstatedReference):
            unstated = UnstatedReference(reference_in_notes(self.notes))
            object.__setattr__(self, "reference", unstated)
        if ADAPTIVE in self.reasons:  # a user may state only the reason
            object.__setattr__(self, "adaptive", True)
        for value in (self.sensitivity, self.noise_std, *self.rdp_orders, *self.rdp):
            check_scale(value=value)
        for assumption in self.assumptions:
            _check_assumption(assumption)
        claimed = self.status in CLAIMED
        filled, empty = ("", "nominal_") if claimed else ("nominal_", "")
        for name in ("epsilon", "delta"):
            if getattr(self, empty + name) is not None or (
                claimed and getattr(self, name) is None
            ):
                raise InvalidArgumentError(
                    f"{empty}{name}: must be None and {filled}{name} be used with "
                    f"status {self.status!r}, got {getattr(self, empty + name)!r}"
                )
            value = getattr(self, filled + name)
            if value is not None:
                check_scale(**{filled + name: value})
        best = status_from_assumptions(self.assumptions, exact=self.status == "exact")
        if claimed and _RANK[self.status] > _RANK[best]:
            raise InvalidArgumentError(
                f"status: must be at most {best!r} with these assumptions, got "
                f"{self.status!r}; use certify"
            )
        if (self.status in ("exact", "certified")) == bool(self.reasons):
            raise InvalidArgumentError(
                "reasons: must explain any status below certified, and be empty for "
                f"exact and certified, got {self.reasons!r} with {self.status!r}"
            )
        if (self.status == "pending") != bool(self.pending_peers):
            raise InvalidArgumentError(
                "pending_peers: must be named exactly with status 'pending', got "
                f"{self.pending_peers!r} with {self.status!r}"
            )
        if self.status == "exact" and (self.epsilon, self.delta) != (0, 0):
            raise InvalidArgumentError(
                f"epsilon: must be 0 with delta 0 for exact, got {self.epsilon!r}"
            )
        if (self.noise_mode == "secure") != (self.numerics == "grid"):
            raise InvalidArgumentError(
                "numerics: must be 'grid' with secure noise and 'idealized' with "
                f"simulated, got {self.numerics!r} with {self.noise_mode!r}"
            )
        if claimed:
            self._check_noise()

    @property
    def statement(self) -> GuaranteeStatement:
        """The guarantee as tables, figures, ledgers and receipts word it."""
        violated = {x.name for x in self.assumptions if x.state == "violated"}
        # A guarantee of at-peer holds only in a network of one peer, so it covers all.
        scope = "joint" if self.method == "at-peer" else self.scope
        limits = GuaranteeStatement.of_status(self.status, scope).limits
        if self.covers != ("all",):
            limits += (SOME_PARAMETERS,)
        # A certified result with ε = 0 still has noise, so it is not called exact.
        is_exact = self.status != "certified" and (self.epsilon, self.delta) == (0, 0)
        return GuaranteeStatement(
            status=self.status,
            is_exact=is_exact,
            limits=limits,
            has_ended=not violated.isdisjoint((POST_PROCESSING, NO_LATER_EXCHANGE)),
            is_refuted=NOT_REFUTED in violated,
        ).at_epsilon(self.epsilon)

    @property
    def summary(self) -> tuple[str, str, str]:
        """Three lines: status, conditions and observers; guarantee; main limitation."""
        status = str(self.statement).upper()
        if self.status == "heuristic":
            reasons = "; ".join(self.reasons)
            head = f"{status} — not a certified (ε,δ) guarantee: {reasons}"
        elif self.status == "pending":
            head = f"{status} — {self.reasons[0]}"
        elif self.is_vacuous:
            head = f"{status} — the ε of {self.method} is too large to bound anything"
        else:
            condition = (
                f"Condition: {'; '.join(self.reasons)}. " if self.reasons else ""
            )
            head = (
                f"{status} — {self.method} (forget request {self.request_id}). "
                f"{condition}"
                f"The guarantee holds against {self.audience}."
            )
        return head, f"  {self._format_guarantee()}", f"  not covered: {self.uncovered}"

    @property
    def uncovered(self) -> str:
        """The main thing that the guarantee does not cover, in words."""
        if self.covers_before:
            return "what the remaining data reveal about the forget set"
        return "peers or other observers who kept a model from before the request"

    @property
    def limitations(self) -> tuple[str, ...]:
        """What the guarantee does not cover, one sentence each."""
        names = {each.name for each in self.assumptions}
        general = certificate_limitations(
            self.noise_mode,
            adaptive=PRIVATE_BEFORE not in names,
            before=not self.covers_before,
        )
        by_id = SPLIT_BY_ID.name in names
        lines = tuple(line for line in general if not (by_id and line == _PARTITION))
        return (*self.own_limitations, *lines)

    @property
    def own_limitations(self) -> tuple[str, ...]:
        """Those of the ``limitations`` that only some certificates have."""
        applies = {_SEEDED: self.has_seeded_noise, _STATED: self.bound == "stated"}
        return tuple(line for line in applies if applies[line])

    @property
    def has_seeded_noise(self) -> bool:
        """Whether it relies on noise that a stated seed reproduces."""
        is_secret = any(each.name == SECRET_NOISE.name for each in self.assumptions)
        return self.noise_mode == "simulated" and self.noise_std > 0 and not is_secret

    @property
    def noise_source(self) -> str:
        """Where its noise comes from, in words."""
        if not self.noise_std:
            return "none"
        if self.has_seeded_noise:
            return "simulated from a stated seed, not for deployment"
        if self.noise_mode == "secure":
            return "secure, from the operating system, not reproducible"
        return "simulated from the run's secret"

    @property
    def audience(self) -> str:
        """The observers against whom the guarantee holds, in words."""
        everyone = "observers who see all messages"
        return everyone if self.covers_before else SEES[self.scope]

    @property
    def conditions(self) -> dict[str, Assumption | None]:
        """Each of the ``reasons``, with the assumption that it concerns, if any."""
        by_reason = {_reason(each): each for each in self.assumptions}
        return {reason: by_reason.get(reason) for reason in self.reasons}

    @property
    def condition_names(self) -> tuple[str, ...]:
        """The ``reasons`` in a few words each."""
        short = {ADAPTIVE: _ADAPTIVE_NAME}
        return tuple(
            assumption.name if assumption else short.get(reason, reason)
            for reason, assumption in self.conditions.items()
        )

    @property
    def observer_names(self) -> tuple[str, ...]:
        """The ``observers`` as they are shown, by the peers' names."""
        return self._shown(self.observers)

    @property
    def pending_names(self) -> tuple[str, ...]:
        """Likewise the ``pending_peers``."""
        return self._shown([f"peer:{peer}" for peer in self.pending_peers])

    def among(self, roster: Roster) -> Certificate:
        """Return the certificate with the names of its run's peers."""
        if self.peer_names or not roster.has_names:
            return self
        return replace(self, peer_names=roster.names)

    def _shown(self, accounts: Sequence[str]) -> tuple[str, ...]:
        roster = Roster(self.peer_names) if self.peer_names else None
        return tuple(by_name(account, roster) for account in accounts)

    @property
    def is_vacuous(self) -> bool:
        """Whether it states an epsilon that is too large to bound anything."""
        return self.statement.is_vacuous

    @property
    def covers_before(self) -> bool:
        """Whether noise in training also protects messages before the request."""
        return self.bound == "a_priori"

    def __repr__(self) -> str:
        """Return status, privacy and request in one line; ``str`` gives more."""
        privacy = (
            "" if self.epsilon is None else f", ε={self.epsilon:g}, δ={self.delta:g}"
        )
        status = self.statement.status
        return validate.strip_control_chars(
            f"Certificate({status}{privacy}, {self.scope}; {self.method} on "
            f"{self.request_id})"
        )

    def __str__(self) -> str:
        """Return the guarantee, the observer, the noise and the open conditions.

        Long lines are wrapped only if standard output is a terminal.
        """
        head, *lines = self.summary
        std = f"standard deviation {-round_up(-self.noise_std):g}, "
        lines.append(f"  noise: {std * bool(self.noise_std)}{self.noise_source}")
        lines += [f"  {_STATED}"] if self.bound == "stated" else []
        lines += [f"  condition: {one}" for one in self.reasons if one not in head]
        lines += [f"  {note}" for note in self.notes if note.startswith(_WEAKNESS)]
        lines.append("  to_text() lists all assumptions, notes and limits.")
        text = "\n".join(map(validate.strip_control_chars, (head, *lines)))
        return wrap_indented(text, terminal_width())

    def to_text(self) -> str:
        """Return the full certificate, with all assumptions and limitations."""
        return "\n".join(map(validate.strip_control_chars, self._format_lines()))

    def _repr_html_(self) -> str:
        """Return the summary, and the other lines collapsed, for notebooks."""
        lines = [html.escape(line) for line in self.to_text().split("\n")]
        shown, rest = "\n".join(lines[:3]), "\n".join(lines[3:])
        block = '<pre style="white-space:pre-wrap">'
        return (
            f'<div class="dfl-certificate dfl-{self.status}">{block}{shown}</pre>'
            f"<details><summary>Assumptions and limits</summary>{block}{rest}</pre>"
            "</details></div>"
        )

    def to_json(self) -> str:
        """Return the fields and ``format`` as one JSON object."""
        of_folder = [line for line in self.exposure if Note.of(line).kind == _FOLDER]
        record = {"format": _FORMAT, **asdict(self), _FOLDER: of_folder}
        if not self.peer_names:
            del record["peer_names"]
        return json.dumps(record, indent=2, allow_nan=False)

    @classmethod
    def from_json(cls, text: str) -> Certificate:
        """Parse a certificate written by ``to_json``.

        Args:
            text: One JSON object with exactly the fields and ``format``.

        Returns:
            The certificate.

        Raises:
            StoreCorruptError: If a field is missing, unknown or not allowed.
        """
        try:
            return cls(**_read_fields(text))
        except SENSELESS as error:
            raise StoreCorruptError(
                "certificate.json: must be a certificate of a known format, got: "
                f"{validate.strip_control_chars(str(error))[:200]}; restore it from a "
                "copy"
            ) from error

    def _check_noise(self) -> None:
        if self.accountant == "rdp":
            least = rdp_to_epsilon(self.rdp_orders, self.rdp, self.delta or 0.0).epsilon
            if not least <= (self.epsilon or 0.0):
                raise InvalidArgumentError(
                    f"epsilon: must be at least what the RDP curve gives, {least!r}, "
                    f"got {self.epsilon!r}"
                )
            return
        if self.noise_mode == "secure":
            raise InvalidArgumentError(
                "accountant: must be 'rdp' with secure noise, got "
                f"{self.accountant!r}; the exact accountant assumes continuous "
                "Gaussian noise"
            )
        noise = GaussianMechanism(
            noise_std=self.noise_std, sensitivity=self.sensitivity
        )
        real = gaussian_delta(noise.mu, self.epsilon or 0.0)
        if real > (self.delta or 0.0):
            raise InvalidArgumentError(
                "noise_std: must be large enough for the guarantee "
                f"({self.epsilon!r}, {self.delta!r}), got {self.noise_std!r} for a "
                f"sensitivity of {self.sensitivity!r}, whose delta is {real:.3g}; use "
                "gaussian_noise_std"
            )

    def _format_lines(self) -> list[str]:
        size = "not disclosed" if self.group_size is None else self.group_size
        lines = [
            *self.summary,
            f"  method: {self.method}   request: {self.request_id}   scope: "
            f"{self.scope}   adjacency: {self.adjacency}",
            f"  forget set size: {size}   observers: "
            f"{_abbreviate_names(self.observer_names)}",
            f"  L2 sensitivity: Δ = {round_up(self.sensitivity):g} (bound: "
            f"{self.bound})   noise std: {-round_up(-self.noise_std):g}   accountant: "
            f"{self.accountant}",
            f"  noise: {self.noise_source}   numerics: {_NUMERICS[self.numerics]}",
        ]
        if self.covers != ("all",):
            lines.append(f"  covers parameters: {', '.join(self.covers)}")
        if self.pending_peers:
            waiting = _abbreviate_names(self.pending_names)
            lines.append(f"  not corrected yet: {waiting}")
        assumptions = [_format_assumption(a) for a in self.assumptions]
        lines += _format_section("assumptions (value, source, state)", assumptions)
        if self.status != "heuristic":
            lines += _format_section("status limited by", self.reasons)
        lines += _format_section("exposure", self.exposure)
        lines += _format_section("notes", self.notes)
        return lines + _format_section("does not cover", self.limitations)

    def _format_guarantee(self) -> str:
        claimed = self.status in CLAIMED
        epsilon = self.epsilon if claimed else self.nominal_epsilon
        delta = self.delta if claimed else self.nominal_delta
        if epsilon is None or delta is None:
            return "no guarantee, and no nominal (ε, δ) either"
        pair = f"(ε, δ) = ({round_up(epsilon):g}, {round_up(delta):g})"
        if not claimed:
            return (
                f"no guarantee: nominal {pair} would hold only if the listed issues "
                "were resolved"
            )
        claim = f"the result is indistinguishable from {self.reference}"
        if self.status == "exact" and self.method == "retrain":
            return f"guarantee: ε = δ = 0, since the result comes from {self.reference}"
        if self.status == "exact":
            return f"guarantee: with ε = δ = 0, {claim}"
        edge = "; order grid exhausted: bound may be loose" * self.order_at_edge
        return f"guarantee: with {pair}, {claim}{edge}"


def certify(
    *,
    method: str,
    request_id: str,
    group_size: int | None,
    scope: Scope,
    epsilon: float | None,
    delta: float | None,
    sensitivity: float,
    bound: Bound,
    noise_std: float,
    accountant: Accountant,
    assumptions: Sequence[Assumption],
    observers: Sequence[Observer],
    curve: RdpCurve | None = None,
    exposure: Sequence[str] = (),
    covers: Sequence[str] = ("all",),
    notes: Sequence[str] = (),
    reference: str = "",
    adaptive: bool = False,
    exact: bool = False,
    noise_mode: NoiseMode = "simulated",
) -> Certificate:
    """Build a certificate, deriving its status and reasons from the assumptions.

    The arguments are the fields of ``Certificate``. ``epsilon`` and ``delta`` hold if
    all assumptions do, and become nominal if the status carries no guarantee. The first
    note repeats a stated ``reference``. ``curve`` is the RDP curve of the ``rdp``
    accountant, and ``exact`` tells whether the outcome equals retraining.

    Returns:
        The certificate, with a note if epsilon exceeds 10 and another above 50. For a
        measured assumption it records only whether it held; see
        ``accounting.certificate_evidence`` for the values.
    """
    assumptions = [without_measured_value(each) for each in assumptions]
    status = status_from_assumptions(assumptions, adaptive=adaptive, exact=exact)
    reasons = [_reason(each) for each in assumptions if limits_status(each)]
    reasons += [ADAPTIVE] if adaptive else []
    claimed = status in CLAIMED
    stated = [reference_note(reference)] if reference else []
    return Certificate(
        status=status,
        method=method,
        request_id=request_id,
        group_size=group_size,
        scope=scope,
        epsilon=epsilon if claimed else None,
        delta=delta if claimed else None,
        nominal_epsilon=None if claimed else epsilon,
        nominal_delta=None if claimed else delta,
        sensitivity=sensitivity,
        bound=bound,
        noise_std=noise_std,
        noise_mode=noise_mode,
        numerics="grid" if noise_mode == "secure" else "idealized",
        accountant=accountant,
        rdp_orders=() if curve is None else curve.orders,
        rdp=() if curve is None else tuple(curve.values.tolist()),
        order_at_edge=curve is not None
        and delta is not None
        and curve.to_epsilon(delta).order_at_edge,
        assumptions=tuple(assumptions),
        reasons=tuple(reasons),
        observers=tuple(observers),
        exposure=tuple(exposure),
        covers=tuple(covers),
        notes=tuple(dict.fromkeys((*stated, *notes, *epsilon_notes(epsilon)))),
        reference=reference,
        adaptive=adaptive,
    )


def statement_of(certificate: Certificate | None) -> GuaranteeStatement:
    """Return the statement of a certificate, or that there is none."""
    if certificate is None:
        return GuaranteeStatement(status=NO_CLAIM)
    return certificate.statement


def with_folder_exposure(certificate: Certificate, *lines: str) -> Certificate:
    """Replace what a certificate says about the files of its run folder."""
    others = (line for line in certificate.exposure if Note.of(line).kind != _FOLDER)
    of_folder = (Note(line, _FOLDER) for line in lines)
    return replace(certificate, exposure=(*others, *of_folder))


def with_reference(certificate: Certificate, reference: str) -> Certificate:
    """Return a certificate with another reference, also in the note that repeats it."""
    former, present = map(reference_note, (certificate.reference, reference))
    notes = tuple(present if note == former else note for note in certificate.notes)
    return replace(certificate, reference=reference, notes=notes)


def with_condition(certificate: Certificate, assumed: Assumption) -> Certificate:
    """Return a certificate that also depends on something assumed."""
    claimed = certificate.status in CLAIMED
    return replace(
        certificate,
        status="certified_conditional" if claimed else certificate.status,
        assumptions=(*certificate.assumptions, assumed),
        reasons=(*certificate.reasons, _reason(assumed)),
    )


def with_noise_source(certificate: Certificate, rng: RngTree) -> Certificate:
    """Return a certificate that says so if the secret of ``rng`` keyed its noise."""
    if rng.secret is None or not certificate.has_seeded_noise:
        return certificate
    return replace(certificate, assumptions=(*certificate.assumptions, SECRET_NOISE))


def downgrade(certificate: Certificate, violated: Assumption) -> Certificate:
    """Return a certificate as ``heuristic``, because a further assumption fails."""
    if certificate.status not in CLAIMED:
        return certificate
    return replace(
        certificate,
        status="heuristic",
        epsilon=None,
        delta=None,
        nominal_epsilon=certificate.epsilon,
        nominal_delta=certificate.delta,
        assumptions=(*certificate.assumptions, violated),
        reasons=(*certificate.reasons, _reason(violated)),
    )


def downgrade_to_pending(
    certificate: Certificate, peers: Sequence[int], text: str
) -> Certificate:
    """Downgrade a certificate to ``pending`` because some peers are not corrected.

    ``certificate`` is that of the corrected peers. ``text`` describes the state of the
    other ``peers``, and becomes the first reason.

    Returns:
        A ``pending`` certificate. It has only a nominal epsilon, which refers to
        observers who do not see those peers. The earlier reasons are retained.
    """
    claimed = certificate.status in CLAIMED
    reasons = list(certificate.reasons)
    if certificate.status == "heuristic":
        reasons.insert(0, "HEURISTIC — not a certified (ε,δ) guarantee when complete:")
    return replace(
        certificate,
        status="pending",
        epsilon=None,
        delta=None,
        nominal_epsilon=certificate.epsilon if claimed else certificate.nominal_epsilon,
        nominal_delta=certificate.delta if claimed else certificate.nominal_delta,
        reasons=(text, *reasons),
        pending_peers=tuple(peers),
    )


_CHOICES: dict[str, tuple[str, ...]] = {
    "status": get_args(Status),
    "scope": SCOPES,
    "adjacency": ("unlearn",),
    "bound": get_args(Bound),
    "noise_mode": get_args(NoiseMode),
    "numerics": ("idealized", "grid"),
    "accountant": get_args(Accountant),
}
_NUMERICS: dict[str, str] = {
    "idealized": "idealized (float64 simulation)",
    "grid": "grid (the release is exact)",
}
_RANK: dict[str, int] = {
    "heuristic": 0,
    "certified_conditional": 1,
    "certified": 2,
    "exact": 2,
}


def _reason(assumption: Assumption) -> str:
    """Return the entry of ``reasons`` for an assumption that limits the status."""
    held = assumption.state == "held"
    return f"{assumption.name}: {assumption.source if held else assumption.state}"


def _read_fields(text: str) -> dict[str, Any]:
    record = upgraded_certificate(from_json(text))
    version = record.pop("format")
    names = {each.name for each in fields(Certificate)}
    of_folder = record.pop(_FOLDER)
    record.setdefault("peer_names", [])
    if version != _FORMAT or set(record) != names:
        raise InvalidArgumentError(
            f"format must be 1 to 3 with exactly its fields, got format {version!r} "
            f"and a difference in {sorted(set(record) ^ names)}"
        )
    lists = [one.name for one in fields(Certificate) if get_origin(one.type) is tuple]
    validate.of_type(list, folder_exposure=of_folder, **{k: record[k] for k in lists})
    record["assumptions"] = [Assumption(**given) for given in record["assumptions"]]
    for assumption in record["assumptions"]:
        validate.of_type(str, name=assumption.name, note=assumption.note)
    record["exposure"] = [
        Note(line, _FOLDER) if line in of_folder else line
        for line in record["exposure"]
    ]
    if not record["reference"]:
        raise InvalidArgumentError("reference must be stated, got none")
    return {
        name: tuple(value) if isinstance(value, list) else value
        for name, value in record.items()
    }


def _check_assumption(assumption: Any) -> None:
    validate.of_type(Assumption, assumptions=assumption)
    validate.one_of(get_args(Source), source=assumption.source)
    validate.one_of(get_args(State), state=assumption.state)
    value = assumption.value
    if not isinstance(value, str) and not math.isfinite(value):
        raise InvalidArgumentError(
            f"assumptions: {assumption.name} must be a finite number or a string, got "
            f"{value!r}"
        )


def _format_assumption(assumption: Assumption) -> str:
    value = assumption.value
    shown = value if isinstance(value, str) else f"{value:.6g}"
    if assumption.source == "set" and value in ("held", "missed"):
        shown = "not disclosed"  # a measured value that was redacted
    note = f" ({assumption.note})" if assumption.note else ""
    return (
        f"{assumption.name} = {shown}   {assumption.source}, {assumption.state}{note}"
    )


def _format_section(title: str, items: Sequence[str]) -> list[str]:
    if not items:
        return []
    return [f"  {title}:", *(f"    - {item}" for item in items)]


def _abbreviate_names(names: Sequence[str]) -> str:
    if len(names) <= 4:
        return ", ".join(names) or "none"
    return f"{names[0]}, {names[1]}, … {names[-1]} ({len(names)})"
