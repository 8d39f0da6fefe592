r"""Noisy fine-tuning: a certified restart for any model, and no more than that.

A model is clipped to a public ball and noised once; then the network trains from it on
the retained rows, which is post-processing (``docs/derivations.md`` D25). Of P weights,
what is kept is at most :math:`\mu / \sqrt P` of the noise, where :math:`\mu` is 0.27 at
epsilon 1 and delta 1e-5. So accuracy and rounds are those of ``retrain``, whose epsilon
is 0. ``models.linearized`` gives a certificate that keeps what was learned.

References:
    Koloskova, Allouah, Jha, Guerraoui and Koyejo (2025), Certified unlearning for
    neural networks [abstract] (the idea; it spreads the noise over steps, which under
    the bound derived here leaves no less of it).
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from dfl_unlearn._base import validate
from dfl_unlearn._base.limits import MAX_ROUNDS
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.errors import InvalidHyperparameterError, InvalidPrivacyParameterError
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.contracts import Outcome, protocols
from dfl_unlearn.unlearning.protocols.restart import (
    Ball,
    check_restart,
    refuse_own_averaging,
    restarted,
)
from dfl_unlearn.unlearning.requests.dissemination import check_goes_on


@protocols.register("noisy-fine-tune")
@dataclass(frozen=True, kw_only=True)
class NoisyFineTune:
    """Clip, add noise, train again: a certified restart at retraining's cost.

    Attributes:
        epsilon: Privacy loss of all messages after the request.
        delta: Failure probability of the claim.
        rounds: Of the run's training afterwards, whose schedule of rates begins anew;
            None is as many as the run had.
        reference: What the world without the rows noises: ``fresh``, the centre of the
            ball; ``retrained``, its own clipped model, which halves the radius.
        radius: Of the ball, in parameter units; the noise follows from it. The centre
            is the model's given start; 0 where it is drawn or states were brought in.
        noise_std: In place of ``radius``, which then follows from it. ``init`` is,
            layer by layer, the deviation with which torch draws weights.
        noise_placement: ``one_source``: the first peer that keeps rows sends its noised
            model to all. ``every_peer``: each noises its own, so that none has to be
            trusted with all of the noise; the radius shrinks by the root of N.
        disclose_m: Whether the certificate names the number of forgotten rows.
    """

    epsilon: float = 1.0
    delta: float = 1e-5
    rounds: int | None = None
    reference: Literal["fresh", "retrained"] = "fresh"
    radius: float | None = None
    noise_std: float | Literal["init"] = "init"
    noise_placement: Literal["one_source", "every_peer"] = "one_source"
    disclose_m: bool = False

    claim: ClassVar[Literal["certified"]] = "certified"
    noised_only: ClassVar[bool] = True
    after_any_steps: ClassVar[bool] = True  # the ball bounds whatever training did

    def __post_init__(self) -> None:
        """Check the fields."""
        wrong, private = InvalidHyperparameterError, InvalidPrivacyParameterError
        validate.number(epsilon=self.epsilon, above=0, error=private)
        validate.number(delta=self.delta, above=0, below=1, error=private)
        if self.rounds is not None:
            validate.integer(
                rounds=self.rounds, at_least=0, at_most=MAX_ROUNDS, error=wrong
            )
        validate.one_of(("fresh", "retrained"), reference=self.reference)
        validate.one_of(
            ("one_source", "every_peer"), noise_placement=self.noise_placement
        )
        validate.of_type(bool, disclose_m=self.disclose_m)
        if self.noise_std != "init":
            validate.number(noise_std=self.noise_std, above=0, error=private)
        if self.radius is not None:
            validate.number(radius=self.radius, above=0, error=wrong)
            if self.noise_std != "init":
                raise wrong(
                    f"radius: must be None beside noise_std={self.noise_std:g}, got "
                    f"{self.radius:g}; give one of them, epsilon decides the other"
                )

    def check_training(self, config: SimulationConfig) -> None:
        """Refuse a training that does not go on from one model."""
        if config.local_layers:
            refuse_own_averaging()
        if self.rounds != 0:
            check_goes_on(config, "noisy-fine-tune")

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Refuse a run whose rows would get past the noise, or the budget."""
        check_restart(self, run, request)

    def predicted_shift(self, run: TrainedRun, request: ForgetRequest) -> float:
        """Return the public shift that the noise is calibrated to."""
        return Ball.of(self, run).release.sensitivity

    def unlearn(self, run: TrainedRun, request: ForgetRequest, rng: RngTree) -> Outcome:
        """Return the state after training from the clipped and noised model."""
        return restarted(self, run, request, rng)
