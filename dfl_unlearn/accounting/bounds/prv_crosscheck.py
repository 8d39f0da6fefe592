"""Cross-check of the epsilon of DP training with Opacus's PRV accountant.

The PRV accountant composes privacy loss distributions numerically, which is tighter
than RDP. It tracks only one of the two directions between neighbouring datasets, and
its rounding error is not bounded here, so no certificate or budget uses its result.

References:
    Gopi, Lee and Wutschitz (2021), Numerical composition of differential privacy.
"""

import math
import warnings
from collections import Counter
from dataclasses import dataclass

from dfl_unlearn._core import validate
from dfl_unlearn._core.opacus_import import load_opacus
from dfl_unlearn.accounting.ledger.composition import most_exposed
from dfl_unlearn.accounting.ledger.entries import EVERYONE
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.errors import InvalidArgumentError, InvalidPrivacyParameterError

_FINEST = 0.01  # error in epsilon; Opacus's default
_POINTS = 1e6  # approximate grid size; larger grids take seconds and gigabytes


@dataclass(frozen=True, kw_only=True)
class SecondOpinion:
    """The per-sample epsilon of DP training according to two accountants.

    ``epsilon`` is the ledger's upper bound; ``opacus_prv`` is None if Opacus could not
    compute its own.
    """

    delta: float
    epsilon: float
    opacus_prv: float | None

    def __str__(self) -> str:
        """Return both in one line, rounded up."""
        theirs = (
            "not available"
            if self.opacus_prv is None
            else _format_epsilon(self.opacus_prv)
        )
        return (
            f"training, any single sample, δ = {self.delta:g}: ε = "
            f"{_format_epsilon(self.epsilon)}; Opacus PRV {theirs} (a second opinion, "
            "no guarantee)"
        )


def second_opinion(ledger: PrivacyLedger, delta: float = 1e-5) -> SecondOpinion:
    """Cross-check the epsilon of DP training with Opacus's PRV accountant.

    For 1,000 rounds with sampling rate 0.01, noise multiplier 1.1 and delta = 1e-5, the
    ledger gives 1.71 and Opacus 1.53. The second value covers only one direction of the
    neighbouring relation, so certificates never use it. If some peers have taken more
    steps than others, both values are those of the most exposed peer.

    Args:
        ledger: The ledger of a run trained with ``dp-gossip``, ``run.ledger``.
        delta: In (0, 1).

    Returns:
        The ledger's epsilon and Opacus's; print the result to see both.

    Raises:
        InvalidArgumentError: If the ledger holds no differentially private training.

    Example:
        >>> from dfl_unlearn import DpGossip, PeerData, SimulationConfig
        >>> from dfl_unlearn import second_opinion, simulate
        >>> config = SimulationConfig(rounds=2, trainer=DpGossip())
        >>> run = simulate("ring", PeerData.load("digits", peers=4), "logistic", config)
        >>> second_opinion(run.ledger).delta
        1e-05
    """
    validate.of_type(PrivacyLedger, why="e.g. run.ledger", ledger=ledger)
    validate.number(delta=delta, above=0, below=1, error=InvalidPrivacyParameterError)
    entries = [e for e in ledger.entries if e.owner == EVERYONE and e.noise_drawn]
    charged = [entry.mechanism for entry in most_exposed(entries, delta)]
    sampled = [each for each in charged if isinstance(each, SampledGaussianMechanism)]
    if not sampled or sampled != charged:
        raise InvalidArgumentError(
            "ledger: must hold rounds of private training for a second opinion, got "
            f"{'other releases about all samples' if charged else 'none'}; train with "
            "the trainer dp-gossip"
        )
    ours = ledger.epsilon(EVERYONE, "public", delta)
    return SecondOpinion(
        delta=delta, epsilon=ours, opacus_prv=_opacus_prv_epsilon(sampled, delta, ours)
    )


def _opacus_prv_epsilon(
    charged: list[SampledGaussianMechanism], delta: float, about: float
) -> float | None:
    """Return Opacus's epsilon, on a grid that is coarser where epsilon is large."""
    steps: Counter[tuple[float, float]] = Counter()
    for each in charged:
        steps[each.noise_multiplier, each.rate] += each.steps
    # The grid spans about 4 (epsilon + 3), with 3 sqrt(steps) points per unit of error.
    error = max(_FINEST, 12 * (about + 3) * math.sqrt(steps.total()) / _POINTS)
    if error >= 1:  # outside the range that Opacus sizes its grid for
        return None
    accountant = load_opacus().accountants.PRVAccountant()
    accountant.history = [(*kind, count) for kind, count in steps.items()]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about Rényi orders that only size its grid
        try:
            found = float(accountant.get_epsilon(delta, eps_error=error))
        except ValueError, RuntimeError:  # raised when rounding error would dominate
            return None
    return max(found, 0.0) if math.isfinite(found) else None


def _format_epsilon(epsilon: float) -> str:
    return f"{math.ceil(epsilon * 1000) / 1000:.3f}" if epsilon < math.inf else "inf"
