"""Reinfection: gossip averaging dilutes a peer's unlearning until it is undone.

Unlearning by an adapter depends on its scale (the *dose*): it holds at two thirds and
is gone at one half. The round in which averaging undoes it therefore follows from the
mixing matrix and one sweep over doses.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn.language.models import LoraModel

Array = NDArray[np.float64]


def diluted(model: LoraModel, params: Tensor, start: Tensor, dose: float) -> Tensor:
    """Return a peer's adapter after averaging with unchanged adapters.

    Args:
        model: The model, which determines the aggregation.
        params: The peer's adapter, shape ``(P,)``.
        start: The other peers' adapter, whose B is 0.
        dose: Weight of the peer's adapter, ``[W^t]_uu`` after t rounds.

    Returns:
        An adapter equivalent to the peer's after these rounds, shape ``(P,)``.
    """
    if model.mix_block is None:
        return dose * params + (1 - dose) * start
    found = params.clone()  # products are averaged, so only B is scaled
    for name, segment in model.segments.items():
        if "lora_A" not in name:
            segment.view(found).mul_(dose)
    return found


def dose_of_return(
    knows: Callable[[float], float], *, level: float = 0.5, steps: int = 10
) -> float:
    """Return the largest dose at which the model recalls the forget set again.

    Args:
        knows: Maps a dose to the fraction recalled; see ``diluted``.
        level: Fraction at which the forget set counts as recalled.
        steps: Number of intervals of the initial grid; six bisections follow.

    Returns:
        The dose; 0 if the forget set is never recalled.
    """
    doses = [1 - k / steps for k in range(steps + 1)]
    first = next((k for k, dose in enumerate(doses) if knows(dose) >= level), None)
    if not first:  # recalled without dilution, or never
        return 0.0 if first is None else 1.0
    high, low = doses[first - 1], doses[first]
    for _ in range(6):
        middle = (low + high) / 2
        low, high = (middle, high) if knows(middle) >= level else (low, middle)
    return low


def round_of_return(weights: Array, peer: int, dose: float, rounds: int) -> int | None:
    """Return the first round in which a peer's update is diluted to a dose.

    Args:
        weights: Mixing matrix, shape ``(N, N)``.
        peer: The requester.
        dose: The dose at which it recalls the forget set.
        rounds: Maximum number of rounds.

    Returns:
        The round, or None if that does not happen.
    """
    left = np.zeros(len(weights))
    left[peer] = 1.0
    for number in range(1, rounds + 1):
        left = weights @ left
        if left[peer] <= dose:
            return number
    return None
