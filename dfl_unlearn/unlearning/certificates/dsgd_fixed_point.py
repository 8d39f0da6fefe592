r"""The fixed point of D-SGD on the retain set, and a Newton solver for it.

With full batches, one local step and a constant learning rate, the cta form iterates
:math:`X \leftarrow X - R(X)`,

.. math:: R(X) = (I - W) X + \eta\,\nabla f(X),

and is stationary where R is 0, which is not at consensus unless the peers' data are
identical. On the retain set, the Newton step is :math:`-(I - W + \eta H^-)^{-1} R^-(X)`
(``docs/derivations.md`` D9); the removal affects only the owners' blocks of
:math:`R^-`. For a symmetric W and convex losses the Jacobian is at least :math:`I - W +
\eta\Lambda`, where :math:`\Lambda` is the peers' strong convexity. With its smallest
eigenvalue :math:`\mu` (:math:`\eta\lambda` if all are equal), **any** X satisfies

.. math:: \|X - X^*_-\|_F \le \|R^-(X)\|_F / \mu,

and R rounds of training from X end within
:math:`q^R \|R^-(X)\|_F / \mu`, :math:`q = \max(1 - \mu, L - 1)`, L the largest
eigenvalue (descent to delete). Everything is float64.

The linear system is solved by gossip only: Chebyshev iteration on :math:`\delta X
\leftarrow W\,\delta X - \eta H^-\,\delta X - R^-`, with coefficients fixed in advance
by :math:`\mu` and L, so that only neighbours communicate.
"""

import math
from functools import cached_property

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from dfl_unlearn._core.arrays import as_float_inputs
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.engine.rounds.local_training import peer_objective_weights
from dfl_unlearn.engine.trainers.dsgd_assumptions import why_dsgd_theory_fails
from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.tracing.batch_derivatives import BatchLoss

_CHUNK_PEERS = 16
_LARGEST_DENSE = 2000


def fixed_point_violations(run: TrainedRun) -> tuple[str, ...]:
    """Return the names of the settings that rule out the fixed-point analysis.

    It requires full-batch cta with one local step, a constant learning rate, no
    momentum or clipping, one symmetric W and a strongly convex objective.
    """
    config, local, model = run.config, run.config.local, run.model
    weights = run.topology.weights
    wrong = {
        "trainer": bool(why_dsgd_theory_fails(run, despite=("weights", "augmentation")))
        or config.trainer.form != "cta",
        "local.batch_size": local.batch_size is not None,
        "local.steps": bool((local.per_round(run.data.sizes) != 1).any()),
        "local.lr_schedule": local.rates != "constant",
        "local.momentum": local.momentum > 0,
        "local.optimizer": local.optimizer != "sgd",
        "local.clip_norm": local.clip_norm is not None,
        "local.crop_padding": local.crop_padding > 0,
        "local.flip": local.flip,
        "schedule": config.schedule is not None,
        "topology": run.topology.directed or abs(weights - weights.T).max() > 0,
        "model": not (model.convex and model.l2 + local.weight_decay > 0),
    }
    return tuple(name for name, applies in wrong.items() if applies)


SETTINGS = (
    "differs from full-batch d-sgd of form 'cta' with one local step and a constant "
    "learning rate, no momentum or clipping, on one symmetric topology, with a "
    "strongly convex model and without augmentation"
)
"""Error text that follows the names returned by ``fixed_point_violations``."""


class FixedPointEquation:
    """The fixed-point equation R(X) = 0 of a run's training on a dataset.

    ``rate`` is the constant learning rate. The Jacobian's eigenvalues are between
    ``contraction`` (mu) and ``largest`` (L).
    """

    def __init__(self, run: TrainedRun, data: PeerData | None = None) -> None:
        """Set up the equation on ``data``, by default the run's own data."""
        if violations := fixed_point_violations(run):
            raise UnsupportedRequestError(
                "run: must have a known fixed point, got a training whose "
                f"{', '.join(violations)} {SETTINGS}"
            )
        self._run = run
        self._data = run.data if data is None else data
        local = run.config.local
        self.rate = local.learning_rate
        self._scale = peer_objective_weights(
            self._data, run.config.peer_weighting, run.topology
        )
        # A peer without samples only relays: it takes no step, so it has no decay.
        self._decay = self._scale * run.model.l2 + np.where(
            self._scale > 0, local.weight_decay, 0.0
        )
        self._loss = BatchLoss(run.model, run.data.store)
        self.contraction, self.largest = self._convexity_and_smoothness()

    @property
    def rows(self) -> int:
        """Number of per-sample gradients in one evaluation of R."""
        return int(self._data.keep.sum())

    @property
    def factor(self) -> float:
        """The factor q by which each training round at least shrinks the distance."""
        return max(1 - self.contraction, self.largest - 1)

    def residual(self, state: Tensor) -> Tensor:
        """Return R(X) in float64; both have shape ``(N, P)``."""
        x = state.double()
        return self._laplacian(x) + self.rate * self._gradient_or_hvp(x, None)

    def product(self, state: Tensor, vector: Tensor) -> Tensor:
        """Return the Jacobian-vector product (I - W) V + rate H V, ``(N, P)``."""
        return self._laplacian(vector) + self.rate * self._gradient_or_hvp(
            state.double(), vector
        )

    def _laplacian(self, x: Tensor) -> Tensor:
        return x - torch.from_numpy(self._run.topology.weights @ x.numpy())

    def _gradient_or_hvp(self, x: Tensor, along: Tensor | None) -> Tensor:
        """Return each peer's gradient, or its Hessian-vector product with ``along``."""
        found = torch.from_numpy(self._decay)[:, None] * (x if along is None else along)
        zero = torch.zeros_like(x) if along is None else along
        for peers, index, weights in self._batches:
            part = self._loss.at(
                x[peers], zero[peers], index, weights, np.zeros_like(weights)
            )
            data_term = part.gradient if along is None else part.product
            found[peers] += torch.from_numpy(self._scale[peers])[:, None] * data_term
        return found

    @cached_property
    def _batches(
        self,
    ) -> list[tuple[NDArray[np.int64], NDArray[np.int64], NDArray[np.float64]]]:
        """Peers, sample indices and weights of each chunk; skips empty peers."""
        data, chunks = self._data, []
        counted = data.count_by_peer(data.counted)
        active = np.flatnonzero(self._scale > 0)
        for begin in range(0, len(active), _CHUNK_PEERS):
            peers = active[begin : begin + _CHUNK_PEERS]
            sizes = data.sizes[peers][:, None]
            slots = np.arange(sizes.max())
            index = data.offsets[peers][:, None] + np.minimum(slots, sizes - 1)
            filled = (slots < sizes) & data.keep[index]
            chunks.append((peers, index, filled / counted[peers][:, None]))
        return chunks

    def _convexity_and_smoothness(self) -> tuple[float, float]:
        """Return mu and L."""
        topology = self._run.topology.of_members()
        decay = self.rate * self._decay[self._run.topology.members]
        spread = 2.0 - 2.0 * float(topology.weights.diagonal().min())
        least = float(decay.min())
        if topology.n <= _LARGEST_DENSE:
            dense = topology.weights.toarray()
            spread = min(spread, 1 - float(np.linalg.eigvalsh(dense)[0]) + 1e-12)
            low = np.eye(topology.n) - dense + np.diag(decay)
            # Rounding of the eigenvalues is of the order of 1e-16 times the norm.
            least = max(least, float(np.linalg.eigvalsh(low)[0]) * (1 - 1e-9) - 1e-14)
        if not least > 0:
            raise UnsupportedRequestError(
                f"data: must have samples at each of the {topology.n} peers, got one "
                "without; no bound on the distance to the fixed point is known then"
            )
        smooth = float(self._scale.max()) * self._retain_set_smoothness()
        return least, spread + self.rate * smooth + float(decay.max())

    def _retain_set_smoothness(self) -> float:
        """Bound the Hessians of the data terms on the retain set."""
        model, largest = self._run.model, 0.0
        kept = torch.from_numpy(np.flatnonzero(self._data.keep))
        for part in self._data.store.inputs[kept].split(4096):
            x = as_float_inputs(part.reshape(len(part), -1), torch.float64)
            largest = max(largest, float(x.square().sum(1).max()))
        bias = any(name.endswith("bias") for name in model.segments)
        constants = model.constants(math.sqrt(largest + bias) or 1.0)
        return float(constants["smoothness"].value) - model.l2


def solve_newton_system_by_gossip(
    equation: FixedPointEquation, state: Tensor, right: Tensor, *, tolerance: float
) -> Tensor:
    """Solve (I - W + rate H) D = right using only exchanges between neighbours.

    ``state``, ``right`` (float64) and D have shape ``(N, P)``. The number of rounds
    depends only on the eigenvalue bounds and the tolerance.
    """
    low, high = equation.contraction, equation.largest
    high = max(high, low * (1 + 1e-9))
    middle, half = (high + low) / 2, (high - low) / 2
    root = math.sqrt(high / low)
    speed = math.log((root + 1) / (root - 1))
    rounds = max(1, math.ceil(math.log(2 / tolerance) / speed))
    ratio = middle / half
    rho = 1 / ratio
    solution = torch.zeros_like(right)
    rest = right.clone()
    step = rest / middle
    for _ in range(rounds):
        solution += step
        rest -= equation.product(state, step)
        rho, old = 1 / (2 * ratio - rho), rho
        step = rho * old * step + 2 * rho / half * rest
    return solution


def newton_solve_fixed_point(
    equation: FixedPointEquation,
    state: Tensor,
    *,
    target: float,
    most_steps: int = 10,
    tolerance: float = 1e-3,
) -> Tensor:
    """Take Newton steps on R from ``state`` until its norm is at most ``target``.

    A step that would increase the norm is halved, up to 30 times. ``tolerance``
    applies to each linear solve. Returns the last point, ``(N, P)`` float64. After
    ``most_steps`` its residual may still exceed the target; the caller must check it.
    """
    x = state.double().clone()
    rest = equation.residual(x)
    for step in range(most_steps):
        before = float(rest.norm())
        if before == 0.0 or (step > 0 and before <= target):
            break
        move = solve_newton_system_by_gossip(equation, x, -rest, tolerance=tolerance)
        for halving in range(31):
            candidate = x + move * 0.5**halving
            new = equation.residual(candidate)
            norm = float(new.norm())
            if norm < before or norm <= target:
                break
        x, rest = candidate, new
    return x
