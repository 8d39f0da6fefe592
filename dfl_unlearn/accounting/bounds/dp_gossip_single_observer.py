r"""Privacy of ``dp-gossip`` against a single peer: rounds seen and a linear estimate.

In ``dp-gossip`` every peer adds noise in every round, so an observer of all messages
sees all rounds of peer u at their full privacy cost. A single peer v sees only its
neighbours' messages.

*The number of rounds* (``observable_dp_rounds``) is proven for arbitrary gradients
(``docs/derivations.md`` D20): the view of v depends only on the messages in its past
light cone. Given the earlier messages in the cone, the models of its peers are known,
so the rounds of u inside the cone compose as they do for an observer of all messages,
and later rounds do not matter.

*The linear estimate* (``linear_view_gdp_mu``) is exact for linear rounds. If gradients
do not depend on the models, the view of v is a linear map B of all noise vectors,
shifted by u's data along the columns A of u's noise, and

.. math:: \mu^2 = \sup_{\|\delta_t\| \le \Delta} \delta^\top
    A^\top (B \Sigma B^\top)^{-1} A\,\delta.

**This is not a bound for training.** Gradients depend on models that v does not see. A
peer between u and v whose gradient doubles its input amplifies u's contribution beyond
what W implies, while its noise is unchanged; and another peer whose gradient erases its
own history masks u less (the tests have an example). The published sum
(``network_dp.network_dp_pairwise``) is not a bound either, because it adds up messages
that share their noise. Both values are informative only and never enter a certificate.
The bound that falls with distance is in ``accounting.bounds.pairwise_gossip_privacy``.
"""

from typing import Literal

import numpy as np
from numpy.typing import NDArray
from scipy.linalg import cho_factor, cho_solve
from scipy.sparse import csr_array

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import DENSE_PEERS, LOAD_BYTES, check_limit
from dfl_unlearn.errors import (
    InvalidArgumentError,
    InvalidPrivacyParameterError,
    UnknownPeerError,
)

_UP = 1 + 1e-9  # over the rounding of a well-conditioned solve


def observable_dp_rounds(
    hops: NDArray[np.int64], rounds: int, form: Literal["atc", "cta"] = "atc"
) -> NDArray[np.int64]:
    """Return how many of a peer's DP rounds each other peer can have observed.

    The privacy cost of its view is at most that of so many rounds. The final models of
    other peers are not part of the view.

    Args:
        hops: Distance of every peer from the owner, shape ``(N,)``; 0 at the owner.
        rounds: Rounds T of training, at least 0.
        form: ``atc`` sends a model that includes the round's noise; ``cta`` sends it
            before the noise is added.

    Returns:
        Shape ``(N,)``: ``T - h + 1`` (``atc``) or ``T - h`` (``cta``) at h hops, never
        below 0; at the owner T.

    Example:
        >>> observable_dp_rounds(np.array([0, 1, 2, 3]), 2)
        array([2, 2, 1, 0])
    """
    validate.integer(at_least=0, rounds=rounds)
    validate.one_of(("atc", "cta"), form=form)
    late = hops - 1 if form == "atc" else hops
    seen: NDArray[np.int64] = np.maximum(rounds - np.maximum(late, 0), 0)
    return seen


def linear_view_gdp_mu(
    weights: csr_array | NDArray[np.float64],
    *,
    source: int,
    rounds: int,
    noise_multiplier: float,
    form: Literal["atc", "cta"] = "atc",
) -> NDArray[np.float64]:
    """Return mu of each peer's view in the linear case (not a bound for training).

    Assumes full batches, equal noise at all peers, and gradients that do not depend on
    the models. Real training can reveal more; ``pairwise_epsilon`` bounds it. The
    observer knows its own noise.

    Args:
        weights: Mixing matrix W, shape ``(N, N)``; v receives from w if ``weights[v, w]
            > 0``.
        source: The peer u whose data are protected.
        rounds: T, at least 0.
        noise_multiplier: Noise over sensitivity of one round, > 0.
        form: As in ``observable_dp_rounds``.

    Returns:
        Sensitivity over noise std per observer, shape ``(N,)``; ``gaussian_epsilon``
        converts it to epsilon. At u it is the local value, ``sqrt(T) /
        noise_multiplier``.

    Raises:
        InvalidArgumentError: If W is not square or has no finite, non-negative rows.
        UnknownPeerError: If there is no peer ``source``.
        InvalidPrivacyParameterError: If the multiplier is not above 0.
    """
    sparse = csr_array(weights, dtype=np.float64)
    n = sparse.shape[0]
    check_limit(DENSE_PEERS, n, "linear_view_mu")
    w = sparse.toarray()
    if w.shape != (n, n) or not ((w >= 0) & np.isfinite(w)).all():
        raise InvalidArgumentError(
            "weights: must be a square matrix of finite, non-negative numbers, got "
            f"shape {w.shape}"
        )
    validate.integer(at_least=0, at_most=n - 1, error=UnknownPeerError, source=source)
    validate.integer(at_least=0, rounds=rounds)
    validate.one_of(("atc", "cta"), form=form)
    validate.number(
        error=InvalidPrivacyParameterError, above=0, noise_multiplier=noise_multiplier
    )
    # In each round cta sends what atc sent in the previous round.
    sent = rounds if form == "atc" else max(rounds - 1, 0)
    check_limit(LOAD_BYTES, 8 * sent * n * n, "linear_view_mu")
    powers = np.empty((sent, n, n))
    for k in range(sent):
        powers[k] = np.eye(n) if k == 0 else w @ powers[k - 1]
    found = np.zeros(n)
    for v in range(n):
        heard = np.flatnonzero((w[v] > 0) & (np.arange(n) != v))
        if v == source:
            found[v] = rounds
        elif sent and len(heard):
            found[v] = _view_mu_squared(powers[:, heard], v, source)
    return np.sqrt(np.minimum(found * _UP, rounds)) / noise_multiplier


def _view_mu_squared(powers: NDArray[np.float64], observer: int, source: int) -> float:
    """Return the worst-case squared mu of one observer's view.

    ``powers`` ``(T, D, N)`` holds the rows of W^k of the in-neighbours of the observer,
    which can subtract its own noise. Shifts have norm at most 1 per round. The value is
    an upper bound if the worst case needs shifts in opposite directions.
    """
    sent, d, n = powers.shape
    rows = powers.copy()
    rows[:, :, observer] = 0
    # Message (t, w) is the sum over s <= t of row w of W^(t - s) times noise s.
    seen = np.zeros((sent, d, sent, n))
    for t in range(sent):
        for s in range(t + 1):
            seen[t, :, s] = rows[t - s]
    flat = seen.reshape(sent * d, sent * n)
    moved = seen[:, :, :, source].reshape(sent * d, sent)
    solved = cho_solve(cho_factor(flat @ flat.T), moved)
    return float(np.abs(moved.T @ solved).sum())
