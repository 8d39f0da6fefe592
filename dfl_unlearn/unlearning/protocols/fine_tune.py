r"""Fine-tuning: continued gossip training on what is kept, with a guarantee or without.

By itself it is a habit without a claim. With an ``epsilon`` it is decentralized descent
to delete (``docs/derivations.md`` D9): on what is kept, full-batch cta contracts
towards its fixed point :math:`X^*_-`, so that after R rounds

.. math:: \|X_R - X^*_-\|_F \le q^R\,\|R^-(\hat X)\|_F / \mu

(:math:`R^-`, q and :math:`\mu` as in ``unlearning.certificates.fixed_point``), and
independent noise on the whole stack hides what is left. As with newton-fisher the noise
is calibrated to a **public** cap on that distance, never to the distance, which depends
on the forgotten data; and what is held against the cap is :math:`\|R^-(X_R)\|_F / \mu`,
measured in float64 at the models that training has reached: it holds for any models,
rounding of the training arithmetic included, and is at most the formula's where that is
exact.

The rounds' own messages carry no noise, so the claim is about final models only. The
number of rounds is fixed in advance; stopping when the cap is met would say something
about the data.

References:
    Neel, Roth and Sharifi-Malvajerdi (2021), Descent-to-delete: gradient-based methods
    for machine unlearning (the centralized idea).
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from dfl_unlearn._base import validate
from dfl_unlearn._base.limits import MAX_ROUNDS
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.errors import (
    InvalidHyperparameterError,
    InvalidPrivacyParameterError,
    UnsupportedRequestError,
)
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.contracts import Cost, Outcome, protocols
from dfl_unlearn.unlearning.protocols import fine_tune_claim as claims
from dfl_unlearn.unlearning.requests.departure import without_leaver
from dfl_unlearn.unlearning.requests.dissemination import train_on


@protocols.register("fine-tune")
@dataclass(frozen=True, kw_only=True)
class FineTune:
    """Go on training on the retained data; with an epsilon, noise and a certificate.

    Attributes:
        rounds: Gossip rounds of the run's own training. How much is forgotten depends
            on them; as a baseline, give it the gradients of the protocol it is
            compared with.
        learning_rate: ``restart`` starts training's schedule again, after its warm-up.
            With fewer rounds than training had, their last fifth runs through the rest
            of the schedule, which brings peers with non-IID data back to consensus;
            with more, the schedule is stretched. ``last`` continues the schedule, so a
            finished run keeps its final rate. A number > 0 is a constant rate. The
            optimizer's state, such as momentum, is kept in every case.
        epsilon: Privacy loss of the release of all peers' final models; None adds no
            noise and makes no claim. The claim needs training with full batches, one
            local step and a constant rate in form cta, on a strongly convex model,
            and fine-tuning at that same rate.
        delta: Failure probability of the claim.
        residual_cap: Public cap on the distance of all peers' models together to where
            training would come to rest without the data, in parameter units; the noise
            is calibrated to it. Fix it and ``rounds`` before looking at the data.
        noise_placement: ``independent``: noise of its own on every peer's model.
        disclose_m: Whether the certificate names the number of forgotten rows.
    """

    rounds: int = 10
    epsilon: float | None = None
    delta: float = 1e-5
    residual_cap: float = 1e-3
    noise_placement: Literal["independent"] = "independent"
    disclose_m: bool = False
    learning_rate: float | Literal["restart", "last"] = "restart"

    claim: ClassVar[Literal["certified"]] = "certified"
    without_requester: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Check the fields."""
        wrong = InvalidHyperparameterError
        validate.integer(
            rounds=self.rounds, at_least=1, at_most=MAX_ROUNDS, error=wrong
        )
        if self.epsilon is not None:
            validate.number(
                epsilon=self.epsilon, above=0, error=InvalidPrivacyParameterError
            )
        validate.number(
            delta=self.delta, above=0, below=1, error=InvalidPrivacyParameterError
        )
        validate.number(residual_cap=self.residual_cap, above=0, error=wrong)
        validate.one_of(("independent",), noise_placement=self.noise_placement)
        validate.of_type(bool, disclose_m=self.disclose_m)
        if isinstance(self.learning_rate, str):
            validate.one_of(("restart", "last"), learning_rate=self.learning_rate)
        else:
            validate.number(learning_rate=self.learning_rate, above=0, error=wrong)

    def check_training(self, config: SimulationConfig) -> None:
        """Refuse a trainer that cannot continue, or not with this epsilon or rate."""
        claims.check_training(self, config)

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Refuse a claim that this training does not carry, or the budget.

        Args:
            run: The trained network.
            request: The resolved request.

        Raises:
            UnsupportedRequestError: If an epsilon is asked for and training has no
                known fixed point.
        """
        if self.epsilon is not None:
            claims.check_claim(self, run, request)

    def predicted_shift(self, run: TrainedRun, request: ForgetRequest) -> float:
        """Return the cap that the noise is calibrated to.

        Args:
            run: Not used.
            request: Not used.

        Returns:
            The cap.

        Raises:
            UnsupportedRequestError: If there is no epsilon, so no noise.
        """
        if self.epsilon is None:
            raise UnsupportedRequestError(
                "max_delta: must be None with FineTune, which calibrates no release "
                "without an epsilon; leave it out or give an epsilon"
            )
        return self.residual_cap

    def unlearn(self, run: TrainedRun, request: ForgetRequest, rng: RngTree) -> Outcome:
        """Return the state after some more rounds without the data.

        Args:
            run: The trained network.
            request: The resolved request.
            rng: The run's draws.

        Returns:
            The outcome; with an epsilon, noised and with a certificate.
        """
        closed = without_leaver(run, request)
        data, transport = run.data.without(request), closed.transport()
        state, gradients = train_on(
            closed, data, closed.state, self.rounds, transport, rate=self.learning_rate
        )
        outcome = Outcome(
            run=run,
            request=request,
            protocol=self,
            state=state,
            certificate=None,
            cost=Cost(rounds=self.rounds, sample_gradients=gradients),
            ledger=run.ledger,
            messages=transport.log,
        )
        if self.epsilon is None:
            return outcome
        return claims.release_with_claim(self, outcome, transport, rng)
