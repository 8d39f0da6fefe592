"""Token accounts: a peer saves sending opportunities and spends them on new models.

On waking, a peer sends with probability ``proactive`` and otherwise earns a token. On
receiving a model, it sends ``reactive`` messages (randomly rounded) and pays one token
for each. The paper's a, C and A are ``tokens``, ``capacity`` and ``reserve``.

References:
    Danner and Jelasity (2018), Token account algorithms: the best of the proactive and
    reactive worlds.
"""

from typing import Literal

Account = Literal["none", "simple", "generalized", "randomized"]


def proactive(account: Account, tokens: float, *, capacity: int, reserve: int) -> float:
    """Return the probability that a peer sends when it wakes."""
    if account == "randomized":
        return min(max((tokens - reserve + 1) / (capacity - reserve + 1), 0.0), 1.0)
    return float(account == "none" or tokens >= capacity)


def reactive(account: Account, tokens: float, *, reserve: int, useful: bool) -> float:
    """Return the mean number of messages triggered by a model, at most ``tokens``."""
    if account == "randomized":
        return tokens / reserve if useful else 0.0
    if account == "generalized":
        return (reserve - 1 + tokens) // (reserve if useful else 2 * reserve)
    return min(tokens, 1.0)
