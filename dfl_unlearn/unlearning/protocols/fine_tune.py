r"""Fine-tuning: continued gossip training on the retain set, optionally certified.

By default it is a heuristic without a certificate. With an ``epsilon`` it is
decentralized descent-to-delete (``docs/derivations.md`` D9): on the retain set,
full-batch cta contracts towards its fixed point :math:`X^*_-`, so that after R rounds

.. math:: \|X_R - X^*_-\|_F \le q^R\,\|R^-(\hat X)\|_F / \mu

(:math:`R^-`, q and :math:`\mu` as in ``unlearning.certificates.fixed_point``), and
independent noise on all models masks the remaining distance. As in newton-fisher, the
noise is calibrated to a **public** bound on that distance, never to the distance
itself, which depends on the forget set. The quantity checked against the bound is
:math:`\|R^-(X_R)\|_F / \mu`, measured in float64 at the final models. It is valid for
any models, including rounding errors of training, and in exact arithmetic is at most
the formula's value.

The messages of these rounds are not noised, so the guarantee covers only the final
models. The number of rounds is fixed in advance, because stopping once the bound is met
would leak information about the data.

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
    """Continue training on the retain set; an epsilon adds noise and a certificate.

    Attributes:
        rounds: Number of gossip rounds of the run's training, which determines how much
            is forgotten. As a baseline, match the gradient count of the protocol it is
            compared with.
        learning_rate: ``restart`` starts training's schedule again, after its warm-up.
            With fewer rounds than training had, their last fifth runs through the rest
            of the schedule, which brings peers with non-IID data back to consensus;
            with more, the schedule is stretched. ``last`` continues the schedule, so a
            finished run keeps its final rate. A number > 0 is a constant rate. The
            optimizer's state, such as momentum, is kept in every case.
        epsilon: Privacy loss of releasing all peers' final models; None adds no noise
            and gives no certificate. A certificate requires a strongly convex model,
            training in form cta with full batches, one local step and a constant
            learning rate, and fine-tuning at that same rate.
        delta: Failure probability of the guarantee.
        residual_cap: Public bound on the joint distance of all peers' models to the
            fixed point of training on the retain set, in parameter units. The noise is
            calibrated to it. Choose it and ``rounds`` before looking at the data.
        noise_placement: ``independent``: every peer adds its own noise.
        disclose_m: Whether the certificate states the size of the forget set.

    Example:
        >>> from dfl_unlearn import FineTune, ForgetRequest, PeerData, simulate, unlearn
        >>> data = PeerData.load("digits", peers=4)
        >>> run = simulate("ring", data, "logistic", rounds=2)
        >>> outcome = unlearn(run, ForgetRequest.whole_peer(1), FineTune(rounds=3))
        >>> outcome.cost.rounds, outcome.certificate
        (3, None)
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
        """Validate the hyperparameters."""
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
        """Reject a trainer that cannot resume with this epsilon and learning rate."""
        claims.check_training(self, config)

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """With an epsilon, require a known fixed point and enough privacy budget."""
        if self.epsilon is not None:
            claims.check_claim(self, run, request)

    def predicted_shift(self, run: TrainedRun, request: ForgetRequest) -> float:
        """Return ``residual_cap``; raise if there is no epsilon and so no noise."""
        if self.epsilon is None:
            raise UnsupportedRequestError(
                "max_delta: must be None with FineTune, which calibrates no release "
                "without an epsilon; leave it out or give an epsilon"
            )
        return self.residual_cap

    def unlearn(self, run: TrainedRun, request: ForgetRequest, rng: RngTree) -> Outcome:
        """Train on the retain set; with an epsilon, add noise and certify."""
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
