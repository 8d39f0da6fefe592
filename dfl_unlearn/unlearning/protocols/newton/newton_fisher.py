r"""Newton/Fisher correction with calibrated noise, broadcast to all peers.

A rigorous reconstruction after Wu, Tao, Zhou, Chen, Dressler and Yu, *Certified
Unlearning in Decentralized Federated Learning* (arXiv 2601.06436, 2026), whose theorems
and constants were not available; the derivation is ``docs/derivations.md``,
D4 to D9.

==============================  ==================================================
symbol                          name here
==============================  ==================================================
:math:`F^-`                     ``network_objective`` of the retained data
:math:`\hat\theta = \bar x`     mean of the peers' models
:math:`\tilde\theta`            the corrected model
:math:`a_i`                     ``influence_weights``
:math:`\lambda`                 ``model.l2``
:math:`\Delta_{max}`            ``residual_cap``
:math:`\sigma`                  ``noise_std``
==============================  ==================================================

The protocol corrects the mean model by Newton steps on :math:`F^-` (or, with
``target="dsgd_fixed_point"``, moves the stack of all models towards the fixed point of
D-SGD) until a bound on the distance to the target is at most the **public**
``residual_cap``. It then adds Gaussian noise calibrated to that cap (never to the
measured bound, which depends on the forget set), sends the result to all peers, and
trains a few more rounds on the retain set.

``pipeline`` implements this sequence and ``noise`` the calibration. Each variant
defines its correction, noise and certificate text in one module:
``mean_model_variant``, ``local_model_variants``, ``fixed_point_variant`` and
``requester_only_variant``.

The guarantee is relative to the exact target plus the same noise and post-processing,
not to a finite retraining run.
"""

from dataclasses import dataclass

from dfl_unlearn._core import validate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.engine.run_events import CORRECTS
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.contracts import Outcome, protocols
from dfl_unlearn.unlearning.protocols.newton import (
    local_model_variants,
    mean_model_variant,
    pipeline,
)
from dfl_unlearn.unlearning.protocols.newton.fixed_point_variant import (
    FixedPointVariant,
)
from dfl_unlearn.unlearning.protocols.newton.hyperparameters import NewtonFields
from dfl_unlearn.unlearning.protocols.newton.requester_only_variant import (
    RequesterAloneVariant,
)
from dfl_unlearn.unlearning.protocols.newton.variant_base_class import NewtonVariant
from dfl_unlearn.unlearning.support import ProtocolSupport, SupportAttributes

SECOND_ORDER = "inverts the curvature of a sum over independent samples"


@protocols.register("newton-fisher")
@dataclass(frozen=True, kw_only=True)
class NewtonFisher(NewtonFields, SupportAttributes):
    """Newton correction of all peers' models, released with calibrated noise.

    Certified for strongly convex models (linear or linearized, l2 > 0). For neural
    networks the result is ``heuristic`` and its privacy parameters are only nominal.
    ``docs/newton.md`` describes the defaults and their cost.

    Attributes:
        epsilon: Privacy loss of the release.
        delta: Failure probability of the guarantee.
        scope: The observer that the guarantee covers. ``joint`` sees all peers' final
            models, and ``release`` one of them. ``view_joint`` sees all messages to
            non-owner peers after the request, and ``view`` those to one such peer.
            Under the view scopes the peers solve from zero on the retain set, so that
            no message reveals the forget set. With ``curvature="local"`` the requester
            instead corrects alone, from the residual recorded in training, which needs
            a much larger ``residual_cap``.
        target: ``consensus``: the minimizer of the global objective, for all peers.
            ``dsgd_fixed_point``: the fixed point of D-SGD, one model per peer (for
            full-batch cta with one local step and a constant learning rate; requires
            ``curvature="linearized_gossip"`` and ``noise_placement="independent"``).
        curvature: ``exact_cg``: conjugate gradients on exact Hessian-vector products;
            ``lissa``: a stochastic Hessian estimate; ``diag_fisher``,
            ``empirical_fisher`` (observed labels), ``block`` (dense per layer),
            ``kfac`` (Kronecker-factored) and ``full_empirical_fisher``: Fisher
            information; ``local``: the requester's local Hessian, without messages (for
            the view scopes see ``unlearning.protocols.newton.requester_only_variant``);
            ``linearized_gossip``: exact, using only messages between neighbours. See
            ``unlearning.protocols.newton.mean_model_variant``.
        damping: Added to the curvature's diagonal. At 0, ``solver="auto"`` adapts it
            for a neural network; plain Newton steps on one need about 0.1 to 1.
        sparsify: Fraction of the Fisher diagonal to keep (the largest entries); the
            others become ``damping``. None keeps all.
        newton_steps: Minimum number of Newton steps.
        newton_steps_max: Maximum number of Newton steps for reaching ``residual_cap``.
        residual_cap: Public bound on the distance of every peer's model to its target,
            in parameter units (of all models jointly for ``dsgd_fixed_point``). The
            noise is calibrated to it.
        assume_stationary: Use only the gradient of the forget set, as if training had
            converged, which needs no communication. If a certificate is possible, one
            all-reduce then checks the result; above ``residual_cap`` it is heuristic.
        influence_weights: Multiple of the mean model's correction that each peer
            applies if peers keep their local models: ``resolvent``, ``uniform``,
            ``empirical`` or ``exact``; see
            ``unlearning.certificates.correction_weights``.
        calibration: Noise calibration. ``analytic`` gives the least sufficient noise;
            ``rdp`` uses Rényi DP and adds more; ``classic`` is the textbook formula,
            only for epsilon below 1; ``oracle_residual`` scales by the measured bound
            instead of the cap. The last is for experiments and always heuristic, since
            its noise scale leaks information about the forget set.
        noise_placement: ``broadcast_model``: all peers adopt one noised model;
            ``broadcast_correction``: each adds its multiple of one noised correction
            (scope ``release`` only); ``independent``: each adds its part and its own
            noise.
        dissemination: ``tree`` (N-1 messages), ``flood`` (2|E|-N+1), ``push`` (rumour
            spreading, about N per round) or ``gossip_average`` (2|E| per round; every
            peer ends with a public multiple near 1); see ``engine.messages.transport``.
        align_to: If peers correct their local models, first gossip until these are
            within this distance of their mean (joint Frobenius norm), which allows a
            smaller ``residual_cap``. None skips this step.
        noise_mode: ``simulated``: drawn from the seed, reproducible, not for
            deployment. ``secure``: drawn from the operating system, exactly on a grid,
            not reproducible, and calibrated by Rényi DP. That adds about 10% more
            noise, and more for large models, where rounding to the grid adds up to
            sqrt(P) / 1024 of the noise to the cap.
        recovery_rounds: Rounds of ordinary training on the retain set afterwards. They
            are free post-processing only if all models are covered jointly.
        state_policy: Starting point of the next request. ``published_state``: the
            noised models, so nothing else is stored. ``secret_state``: the corrected
            models before noise, which every peer keeps private; they are closer
            together, but an observer of them is not covered.
        convex_head: Certify the linear head of a neural network with a frozen feature
            extractor. The run's data are its features (``data.features``); the
            certificate covers only ``head`` and states what the extractor was trained
            on.
        disclose_m: Whether the certificate states the size of the forget set.
        assume_secure_aggregation: Allow all-reduce under a view scope, assuming that
            only the requester learns the sums and the points at which they are
            evaluated. The simulator does not implement this, so the certificate is
            conditional.
        solver: ``auto``: quasi-Newton steps down to ``residual_cap`` for a strongly
            convex model, and Fisher steps with bounded work for any other. ``newton``:
            plain Newton steps, which are also used if ``curvature``, ``damping``,
            ``newton_steps`` or ``assume_stationary`` is changed, or
            ``newton_steps_max`` is lowered.

    Example:
        >>> from dfl_unlearn import ForgetRequest, NewtonFisher, PeerData
        >>> from dfl_unlearn import simulate, unlearn
        >>> data = PeerData.load("gaussian-classes", peers=4)
        >>> run = simulate("ring", data, "logistic", rounds=2)
        >>> request = ForgetRequest.whole_peer(1)
        >>> outcome = unlearn(run, request, NewtonFisher(epsilon=0.5))
        >>> outcome.certificate.status, outcome.certificate.epsilon
        ('certified', 0.5)
    """

    @property
    def supports(self) -> ProtocolSupport:
        """What it supports with these hyperparameters."""
        secret = self.state_policy == "secret_state"
        return ProtocolSupport(
            reads=CORRECTS | {"unreleased state"} if secret else CORRECTS,
            needs=frozenset({"training_residual"} if self.alone else ()),
            claim="certified",
            serves_faults=True,
            serves_local_layers=False,
            refuses_statistics=SECOND_ORDER,
            noised_only=self.views,
            sums_before_release=self.assume_secure_aggregation or self.from_zero,
        )

    @property
    def _variant(self) -> NewtonVariant:
        """The variant selected by the hyperparameters."""
        if self.alone:
            return RequesterAloneVariant(self)
        if self.from_zero:
            return mean_model_variant.FromZeroVariant(self)
        if self.stacked:
            return FixedPointVariant(self)
        return {
            "broadcast_model": mean_model_variant.MeanModelVariant,
            "broadcast_correction": local_model_variants.NoisedCorrectionVariant,
            "independent": local_model_variants.IndependentNoiseVariant,
        }[self.noise_placement](self)

    @classmethod
    def preset(cls, name: str) -> "NewtonFisher":
        """Return a named set of hyperparameters.

        Args:
            name: ``rigorous`` gives the defaults. ``wu2026`` gives the protocol of the
                source paper as far as it is known: only the forget set's gradient, a
                sparsified Fisher diagonal, uniform weights, one noise vector on a
                flooded correction, and one recovery round; it is ``heuristic``. Its
                ``sparsify`` and ``damping`` are our choices. Without the recovery
                round, on a strongly convex model, it is certified per peer if all
                measured distances are within ``residual_cap``.

        Returns:
            The protocol.
        """
        validate.one_of(("rigorous", "wu2026"), preset=name)
        if name == "rigorous":
            return cls()
        return cls(
            scope="release",
            curvature="diag_fisher",
            damping=0.1,
            sparsify=0.5,
            assume_stationary=True,
            influence_weights="uniform",
            noise_placement="broadcast_correction",
            dissemination="flood",
        )

    def check_training(self, config: SimulationConfig) -> None:
        """Reject hyperparameters that the training configuration cannot support."""
        pipeline.check_training_config(self, config)

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Reject an unsupported run or request, or a release over budget."""
        pipeline.check_run_request_and_budget(self._variant, run, request)

    def predicted_shift(self, run: TrainedRun, request: ForgetRequest) -> float:
        """Return the public sensitivity to which the noise will be calibrated."""
        return self._variant.planned_releases(run).sensitivity

    def unlearn(self, run: TrainedRun, request: ForgetRequest, rng: RngTree) -> Outcome:
        """Correct the models, add noise and overwrite every peer's model.

        Args:
            run: The trained run.
            request: The resolved request.
            rng: The run's random streams.

        Returns:
            The outcome; its certificate lists every constant and its origin.

        Raises:
            ResidualExceedsCapError: If ``residual_cap`` is not reached, or a solver
                fails for a certifiable model. Nothing is released in that case.
        """
        return pipeline.unlearn(self._variant, run, request, rng)
