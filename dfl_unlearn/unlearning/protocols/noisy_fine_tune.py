r"""Noisy fine-tuning: a certified restart that works for any model.

A model is clipped to a public ball and noised once. The peers then train from it on the
retain set, which is post-processing (``docs/derivations.md`` D25). With P parameters,
the surviving signal is at most :math:`\mu / \sqrt P` of the noise, where :math:`\mu` is
0.27 at epsilon 1 and delta 1e-5. Accuracy and rounds therefore match those of
``retrain``, whose epsilon is 0. For a certificate that preserves what was learned, see
``models.linearized``.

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
        delta: Failure probability of the guarantee.
        rounds: Training rounds afterwards, with a restarted learning-rate schedule.
            None uses as many as the run had.
        reference: The model that is noised in the reference without the forget set:
            ``fresh`` is the centre of the ball; ``retrained`` is the clipped retrained
            model, which halves the radius.
        radius: Radius of the ball in parameter units; determines the noise. The centre
            is the model's user-supplied initial parameters, or 0 if they are random or
            the state was imported.
        noise_std: Alternative to ``radius``, which is then derived from it. ``init``
            uses the standard deviation of torch's initialization of each layer.
        noise_placement: ``one_source``: the first peer with retained samples broadcasts
            its noised model. ``every_peer``: each peer noises its own model, so that
            none is trusted with all the noise; the radius shrinks by sqrt(N).
        disclose_m: Whether the certificate states the size of the forget set.

    Example:
        >>> from dfl_unlearn import ForgetRequest, NoisyFineTune, PeerData
        >>> from dfl_unlearn import simulate, unlearn
        >>> data = PeerData.load("digits", peers=4)
        >>> run = simulate("ring", data, "logistic", rounds=2)
        >>> outcome = unlearn(run, ForgetRequest.whole_peer(1), NoisyFineTune())
        >>> outcome.certificate.status
        'certified'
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
    after_any_steps: ClassVar[bool] = True  # the ball bounds any training result

    def __post_init__(self) -> None:
        """Validate the hyperparameters."""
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
                    f"radius: must be None with noise_std={self.noise_std:g}, got "
                    f"{self.radius:g}; give one of them, epsilon determines the other"
                )

    def check_training(self, config: SimulationConfig) -> None:
        """Reject training that cannot resume from a single model."""
        if config.local_layers:
            refuse_own_averaging()
        if self.rounds != 0:
            check_goes_on(config, "noisy-fine-tune")

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Reject a run whose data would bypass the noise, or exceed the budget."""
        check_restart(self, run, request)

    def predicted_shift(self, run: TrainedRun, request: ForgetRequest) -> float:
        """Return the public sensitivity to which the noise is calibrated."""
        return Ball.of(self, run).release.sensitivity

    def unlearn(self, run: TrainedRun, request: ForgetRequest, rng: RngTree) -> Outcome:
        """Return the state after training from the clipped and noised model."""
        return restarted(self, run, request, rng)
