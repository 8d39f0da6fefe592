r"""Decentralized DP-SGD: noise on every peer's clipped gradients, then gossip.

In round t peer i includes each of its :math:`n_i` stored samples independently with
probability q (Poisson subsampling), and steps along

.. math:: \tilde g_i = \frac{1}{q n_i} \Bigl( \sum_{z \in S_i}
    \mathrm{clip}_C\,\nabla\ell(x_i; z) + \nu C\,\xi_i \Bigr),
    \qquad \xi_i \sim N(0, I),

plus the l2 term; mixing is that of ``d-sgd`` in either form. Adding or removing one
sample changes the sum by at most C, and the divisor, the *expected* batch size, is
public and does not change. (The realized size would change, and a mean over it has no
such bound.) An empty batch is a step like any other: noise is added and privacy budget
is spent. ``peer_weighting="size"`` multiplies the step by n_i over the mean of these
public sizes, so that all peers add the same noise.

For any one sample, an observer of all messages of all rounds sees T adaptively composed
Poisson-subsampled Gaussian mechanisms (local privacy, ``docs/derivations.md`` D20: all
earlier messages determine every peer's model, so on neighbouring datasets a round
differs only in the sum of the sample's owner). They are entered in the run's ledger
under owner ``"*"`` before the first round. The guarantee holds for one sample and does
not cover a group of m samples; see ``unlearning.protocols.baselines.dp_gossip``.

The simulator's own diagnostics are not covered: the losses, gradient norms and
accuracies in the run's history have no noise.

References:
    Abadi et al. (2016) [partial], Deep learning with differential privacy.
    Mironov, Talwar and Zhang (2019) [partial], Renyi differential privacy of the
    sampled Gaussian mechanism.
"""

import math
from dataclasses import dataclass, replace
from functools import lru_cache

from dfl_unlearn._core import validate
from dfl_unlearn._core.stats import round_up
from dfl_unlearn.accounting.calibrate import noise_multiplier_for
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.ledger.budget import PrivacyBudget
from dfl_unlearn.engine.config import LocalSteps, SimulationConfig, trainers
from dfl_unlearn.engine.trainers.interface import (
    ChunkWork,
    Form,
    PrivateSteps,
    Report,
    Rows,
    StatelessTrainer,
)
from dfl_unlearn.errors import InvalidArgumentError, InvalidPrivacyParameterError


@trainers.register("dp-gossip")
@dataclass(frozen=True, kw_only=True)
class DpGossip(StatelessTrainer):
    """Decentralized DP-SGD: clipped gradients of Poisson batches, noise, gossip.

    The kernel ``ghost`` speeds up clipping with Opacus's formulas for per-sample norms.

    After a request, summaries, tables, reports and receipts show the epsilon of the
    retained samples. ``fast-retrain``, ``short-retrain``, ``fed-eraser``,
    ``fed-recovery``, ``fed-osd`` and ``pdudt`` refuse a private run.

    The retrained reference of an evaluation shares the noise of training, so never
    publish it together with the trained models. The exception is a call of ``compare``
    that includes ``retrain``, which draws new noise. ``benchmark`` and sweeps always
    share the noise, so their row ``(retrained)``, and the gaps to it, can differ from
    those of ``compare``.

    Attributes:
        clip_norm: Bound C on the L2 norm of every per-sample gradient (data term).
        noise_multiplier: Standard deviation of the noise on the sum, divided by C.
        rate: Poisson sampling rate, in (0, 1].
        form: ``atc`` mixes after the step; ``cta`` adds the step to the mixed
            parameters.
        epsilon: The target for all planned rounds, instead of ``noise_multiplier``. The
            run's settings hold the calibrated noise, which further rounds keep.
        delta: The delta of the target and of the ledger. None is that of the
            ``PrivacyBudget``, by default 1e-5.

    Example:
        >>> from dfl_unlearn import DpGossip, SimulationConfig
        >>> trainer = DpGossip(epsilon=3, delta=1e-5, rate=0.05)
        >>> config = SimulationConfig(rounds=50, trainer=trainer)
    """

    clip_norm: float = 1.0
    noise_multiplier: float = 1.0
    rate: float = 0.1
    form: Form = "atc"
    epsilon: float | None = None
    delta: float | None = None

    def __post_init__(self) -> None:
        """Validate the settings."""
        validate.number(clip_norm=self.clip_norm, above=0)
        validate.number(
            noise_multiplier=self.noise_multiplier,
            above=0,
            error=InvalidPrivacyParameterError,
            why="without noise there is no privacy: use d-sgd with local.clip_norm",
        )
        validate.number(
            rate=self.rate, above=0, at_most=1, error=InvalidPrivacyParameterError
        )
        validate.one_of(("atc", "cta"), form=self.form)
        wrong = InvalidPrivacyParameterError
        if self.delta is not None:
            validate.number(delta=self.delta, above=0, below=1, error=wrong)
        if self.epsilon is not None:
            validate.number(epsilon=self.epsilon, above=0, error=wrong)
        if self.epsilon is not None and self.noise_multiplier != 1:
            raise wrong(
                f"noise_multiplier: must be left out with epsilon={self.epsilon:g}, "
                f"got {self.noise_multiplier:g}; give only one of them"
            )

    def calibrate_noise(self, config: SimulationConfig) -> SimulationConfig:
        """Return the settings with the noise and the delta of the target."""
        if self.epsilon is None and self.delta is None:
            return config
        budget, noise = config.privacy_budget, self.noise_multiplier
        delta = self.delta or budget.delta_max
        if self.epsilon is not None:
            noise = _noise_for(self.epsilon, delta, self.rate, config.rounds)
        trainer = replace(self, noise_multiplier=noise, epsilon=None, delta=None)
        budget = replace(budget, delta_max=delta)
        return replace(config, trainer=trainer, privacy_budget=budget)

    @property
    def private(self) -> PrivateSteps:
        """The parameters of the DP-SGD step; with a target, read ``config.private``."""
        return PrivateSteps(
            clip_norm=self.clip_norm,
            noise_multiplier=self.noise_multiplier,
            rate=self.rate,
        )

    def check(self, config: SimulationConfig) -> None:
        """Reject settings under which a step would not match its privacy accounting.

        Args:
            config: The other settings.

        Raises:
            InvalidArgumentError: If a setting is incompatible with this trainer.
            InvalidPrivacyParameterError: If the budget states another delta.
        """
        budget = config.privacy_budget
        if self.delta not in (None, budget.delta_max) and budget != PrivacyBudget():
            raise InvalidPrivacyParameterError(
                f"trainer.delta: must be the budget's delta_max, {budget.delta_max:g}, "
                f"got {self.delta:g}; give both the same value"
            )
        local, plain = config.local, LocalSteps()
        steps = f"epochs={local.epochs:g}" if local.epochs else f"steps={local.steps}"
        for name, value, differs, remedy in (
            ("steps", steps, steps != "steps=1", "a round is exactly one noisy step"),
            (
                "batch_size",
                local.batch_size,
                local.batch_size != plain.batch_size,
                "set trainer.rate, the sampling rate; 1 uses all samples",
            ),
            (
                "momentum",
                local.momentum,
                local.momentum > 0,
                "it is not part of this algorithm",
            ),
            (
                "optimizer",
                local.optimizer,
                local.optimizer != "sgd",
                "its noise is calibrated for a plain SGD step",
            ),
            (
                "clip_norm",
                local.clip_norm,
                local.clip_norm is not None,
                "set trainer.clip_norm",
            ),
        ):
            if differs:
                raise InvalidArgumentError(
                    f"local.{name}: must stay at its default for dp-gossip, got "
                    f"{value}; {remedy}"
                )
        if config.peer_weighting == "updates":
            raise InvalidArgumentError(
                "peer_weighting: must be 'uniform' or 'size' for dp-gossip, got "
                "'updates'; use 'size', which is the same for a single plain step"
            )

    def before(self, rows: Rows, work: ChunkWork, t: int) -> Report | None:
        """Take the private step (atc)."""
        if self.form == "cta":
            return None
        return work.dp_sgd_step(t, rows["params"])

    def after(self, old: Rows, new: Rows, work: ChunkWork, t: int) -> Report | None:
        """Add the private step computed from the unmixed parameters (cta)."""
        if self.form == "atc":
            return None
        local = old["params"].clone()
        report = work.dp_sgd_step(t, local)
        new["params"].add_(local.sub_(old["params"]))
        return report


@lru_cache(maxsize=1024)
def _noise_for(epsilon: float, delta: float, rate: float, rounds: int) -> float:
    """Return the least noise multiplier of five digits that the ledger accepts."""
    if rate == 1:  # T full batches are one Gaussian release of sensitivity sqrt(T)
        least = gaussian_noise_std(epsilon, delta, math.sqrt(rounds))
    else:
        least = noise_multiplier_for(epsilon, delta, rate, rounds)
    return round_up(least * (1 + 1e-7), 5)  # the ledger rounds epsilon up
