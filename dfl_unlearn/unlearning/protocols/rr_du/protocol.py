r"""Randomized-restart decentralized unlearning (RR-DU): a token on a random walk.

After Lamri and Maniatakos, *Fully Decentralized Certified Unlearning* (arXiv
2512.08443, 2025). Neither its proofs nor its listing were available. The algorithm
follows public summaries; the certificate is ours (``docs/derivations.md`` D14), because
one step of the published guarantee, as summarized, does not hold in general (D15).

==============================  ==================================================
symbol                          name here
==============================  ==================================================
:math:`\theta_{ref}`            mean of the models after the last training round
:math:`\pi_r`                   ``restart_probability``
:math:`T_u`, :math:`K`          ``hops``, realized visits of the requester u
:math:`\Delta_0`                ``residual_cap``, or its public worst case
:math:`s_0`, :math:`\sigma`     ``release_noise_std``, ``visit_noise_std``
:math:`S`                       sensitivity of one visit
:math:`\varrho`                 ``radius``
==============================  ==================================================

The token starts at u with a noised copy of the common model. At each hop it restarts at
u with probability :math:`\pi_r`, and otherwise moves to a neighbour. Other holders take
a gradient step on their local data; at u the step follows ``alignment``. Finally every
peer adopts the token's model. ``pipeline`` implements this sequence, and ``variants``
the ways to bound the initial distance, which determines the noise.

Deviations from the paper: the walk starts from the common model of the last training
round instead of u's local model, because its distance to the retain-set minimizer can
be bounded without communication. The mini-batches of a visit are disjoint. With several
owners the token restarts only at the requester; the others are ordinary holders, whose
retained data the exact and corrected steps use. Iterates are not projected onto a ball
:math:`\Theta`.
"""

from dataclasses import dataclass

from dfl_unlearn._core import validate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.record.plan import RecordPart
from dfl_unlearn.engine.run_events import CORRECTS
from dfl_unlearn.engine.trained_run import TrainedRun
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.contracts import Outcome, protocols
from dfl_unlearn.unlearning.protocols.rr_du import pipeline
from dfl_unlearn.unlearning.protocols.rr_du.hyperparameters import RrDuFields
from dfl_unlearn.unlearning.protocols.rr_du.token_route import Route
from dfl_unlearn.unlearning.protocols.rr_du.token_updates import Watch
from dfl_unlearn.unlearning.protocols.rr_du.variants import choose_variant
from dfl_unlearn.unlearning.support import ProtocolSupport, SupportAttributes


@protocols.register("rr-du")
@dataclass(frozen=True, kw_only=True)
class RrDu(RrDuFields, SupportAttributes):
    """Randomized-restart decentralized unlearning (RR-DU).

    A token carries a noised model on a random walk that restarts at the requester, and
    every holder takes a gradient step. The result is certified for any model, since the
    initial model is projected onto a public ball. For strongly convex models (linear or
    linearized, l2 > 0) with a recorded training residual, a ``residual_cap`` may need
    less noise. At epsilon 1 the initial model is mostly noise, and the walk relearns
    from the retain set.

    Attributes:
        epsilon: Privacy loss of everything after the request.
        delta: Failure probability of the guarantee.
        scope: ``view_joint``: an observer of all messages to all non-owner peers. For
            an observer of only the final model, see
            ``accounting.bounds.network_dp.final_model_rdp``.
        certify: ``retrain`` compares with a network that never had the data.
            ``transcript`` bounds only what the walk itself reveals and is not an
            unlearning guarantee.
        restart_probability: Probability of a restart at each hop; None is 1/N.
        hops: Hops of the token; None is max(500, 60 N), and more after long training.
        local_batches: Number of mini-batches averaged per visit.
        walk: ``uniform`` or ``mh`` (Metropolis-Hastings, uniform in the long run);
            ``auto`` is ``uniform`` on complete graphs and ``mh`` otherwise.
        lazy: Probability of staying at the current peer instead of moving.
        natural_visit: Treatment of the requester in moves other than restarts:
            ``exclude`` it, ``relay`` without a step, or ``noisy``, a regular visit. If
            it is some peer's only neighbour it relays, unless ``relearning`` is
            ``plain``.
        visit_correction: ``importance`` weights steps to offset uneven visit
            frequencies; ``auto`` does so unless the graph is complete.
        max_visit_weight: Maximum importance weight.
        alignment: Step at the requester: ``exact`` descends on its retain set,
            ``corrected`` does the same by subtraction (retraining with ``fixed``
            normalization), and ``lightweight`` ascends on the forget set, with noise.
        optimizer: ``sgd``, or ``adam`` whose state travels with the token.
        learning_rate: Step size; for the default, see ``relearning``.
        clip_norm: Bound on every forgotten sample's gradient (``lightweight``) and on
            other steps' gradients; may be None only if the forget set is not read.
        radius: Radius of a trust region around the start, applied after steps at the
            requester; None disables it.
        public_radius: Radius of the public ball onto which the initial model is
            projected, centred at the origin unless ``relearning`` moves it; None
            disables it.
        residual_cap: Public bound, which must be verified, on the distance of the
            common model to the exact retain-set minimizer; for strongly convex models
            trained close to it. With None, the model is also projected onto the ball of
            ``public_radius`` before the noise, and the diameter is a bound for any
            model. Without that radius, the worst case of public constants is used.
        delta0: ``proven`` verifies ``residual_cap``. ``assumed`` does not, which makes
            the certificate conditional for convex models and heuristic for neural
            networks.
        release_noise_std: Noise on the initial model; None calibrates it.
        visit_noise_std: Noise of each visit; None calibrates it, to 0 if visits do not
            read the forget set.
        segment_subsampling: Probability with which a ``lightweight`` visit secretly
            reads the forget set; it adds its noise either way. None always reads it.
        calibration: ``derived``, or ``lamri_view`` for the published noise, which adds
            none to the initial model and is heuristic.
        max_visits: Maximum number of visits, after which the walk ends before the next
            one; None is unlimited.
        dissemination: How the result is sent: ``tree``, ``flood``, ``push`` or
            ``gossip_average``; see ``engine.messages.transport``.
        noise_mode: ``simulated``: drawn from the seed, reproducible, not for
            deployment. ``secure``: drawn from the operating system, exactly on a grid,
            not reproducible, and calibrated by Rényi DP, which adds about 10% more
            noise, and more for large models (see ``NewtonFisher``).
        disclose_m: Whether the certificate states the size of the forget set.
        relearning: Applies if the initial model is projected onto the ball. ``fitted``:
            the ball is centred at training's initial parameters, and more noise shrinks
            the token's start towards them. If ``learning_rate`` and ``optimizer`` are
            at their defaults, steps and batches are also fitted to the run. ``plain``:
            the token starts at the noised model, and all hyperparameters are used as
            given.
        noise_enters: Where a visit's noise is added. ``gradient``: before the optimizer
            sees it. ``step``: to the model after the optimizer step, times
            ``learning_rate``. That is always heuristic, and the ledger records visits
            that read the forget set as releases without noise, at infinite epsilon.
        noise_constant: The factor kappa of the ``lamri_view`` noise, which the source
            leaves open; see ``accounting.bounds.network_dp.lamri_noise_std``.

    Example:
        >>> from dfl_unlearn import ForgetRequest, PeerData, RrDu, simulate, unlearn
        >>> data = PeerData.load("digits", peers=4)
        >>> run = simulate("ring", data, "logistic", rounds=2)
        >>> outcome = unlearn(run, ForgetRequest.whole_peer(1), RrDu(hops=20))
        >>> outcome.certificate.status, outcome.cost.hops
        ('certified', 20)
    """

    @property
    def supports(self) -> ProtocolSupport:
        """What it supports with these hyperparameters."""
        assumed = self.delta0 == "assumed"  # the record proves nothing of later models
        noised = self.calibration == "derived" and self.release_noise_std != 0
        return ProtocolSupport(
            reads=CORRECTS | {"training record"} if assumed else CORRECTS,
            needs=frozenset({"training_residual"}),
            claim="certified",
            serves_faults=True,
            serves_local_layers=False,
            noised_only=noised and self.certify == "retrain",
        )

    @classmethod
    def preset(cls, name: str) -> "RrDu":
        """Return a named set of hyperparameters.

        Args:
            name: ``rigorous`` (the defaults), or ``lamri2026``: the source's 100 hops,
                optimizer, clipping and radius for MNIST, and its noise with kappa = 1,
                added after the optimizer step. The result is heuristic.

        Returns:
            The protocol.
        """
        validate.one_of(("rigorous", "lamri2026"), preset=name)
        if name == "rigorous":
            return cls()
        return cls(
            hops=100,
            optimizer="adam",
            learning_rate=0.005,
            clip_norm=0.5,
            radius=10.82,
            public_radius=None,
            alignment="lightweight",
            calibration="lamri_view",
            noise_enters="step",
            noise_constant=1.0,
        )

    def held(self, run: TrainedRun, request: ForgetRequest) -> frozenset[RecordPart]:
        """Return the parts of ``needs`` not required: all, if the ball is used."""
        needed = choose_variant(self, run).needs_record
        return frozenset() if needed else self.supports.needs

    def check_network(self, topology: Topology, request: ForgetRequest) -> None:
        """Reject a topology that the token cannot walk.

        Args:
            topology: The communication graph.
            request: The request; its peers may not be known yet.

        Raises:
            TopologyError: If it is directed or has one peer, or if a plain walk must
                avoid a requester that is some peer's only neighbour.
        """
        pipeline.check_topology_walkable(self, topology, request)

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Reject a walk that is unsupported, unprovable or over budget."""
        pipeline.check_walk_and_budget(self, run, request)

    def predicted_shift(self, run: TrainedRun, request: ForgetRequest) -> float:
        """Return the public sensitivity of the initial release."""
        return pipeline.plan_guarantee(self, run, request).start.sensitivity

    def route(self, run: TrainedRun, request: ForgetRequest) -> Route:
        """Return the token's route, which does not depend on the data."""
        return pipeline.plan_route(self, run, request)

    def unlearn(
        self,
        run: TrainedRun,
        request: ForgetRequest,
        rng: RngTree,
        *,
        watch: Watch | None = None,
    ) -> Outcome:
        """Walk the token and let every peer adopt its model.

        Args:
            run: The trained run.
            request: The resolved request.
            rng: The run's random streams.
            watch: Callback that receives the token's model after every hop, for audits.

        Returns:
            The outcome; its certificate lists every constant and its origin.
        """
        return pipeline.unlearn(self, run, request, rng, watch)
