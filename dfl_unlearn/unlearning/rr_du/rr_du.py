r"""RR-DU: a token with restarts unlearns on a random walk.

After Lamri and Maniatakos, *Fully Decentralized Certified Unlearning* (arXiv
2512.08443, 2025). Neither its proofs nor its listing were available: the algorithm is
that of public summaries, the certificate is ours (``docs/derivations.md`` D14), since
one step of the published claim, as summarized, does not hold in general (D15 there).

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
u with probability :math:`\pi_r`, else it moves to a neighbour. Elsewhere its holder
takes a step of descent on its own data; at u the step follows ``alignment``. At the end
every peer takes the token's model. ``steps`` has that course, and ``variants`` what the
claim, and with it the noise, can rest on.

Deviations. The start is the common model of the last training round instead of u's own:
how far that is from the minimizer without the data can be told without a message. The
mini-batches of a visit are disjoint. With several owners the token restarts at the
requester only; the others are ordinary holders, whose retained data the exact and
corrected steps follow. There is no ball :math:`\Theta` around all iterates.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from dfl_unlearn._base import validate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.record.plan import RecordPart
from dfl_unlearn.rng import RngTree
from dfl_unlearn.topology.graph import Topology
from dfl_unlearn.unlearning.contracts import Outcome, protocols
from dfl_unlearn.unlearning.rr_du import steps
from dfl_unlearn.unlearning.rr_du.fields import RrDuFields
from dfl_unlearn.unlearning.rr_du.token import Watch
from dfl_unlearn.unlearning.rr_du.variants import choose_variant
from dfl_unlearn.unlearning.rr_du.walk import Route


@protocols.register("rr-du")
@dataclass(frozen=True, kw_only=True)
class RrDu(RrDuFields):
    """Random walk of a token that starts at the requester as a noised model.

    Certified for any model, since the start is put into a public ball; for strongly
    convex models (linear or linearized, l2 > 0) in a network that recorded its
    training residual a ``residual_cap`` may do with less noise. At epsilon 1 the start
    is mostly noise, and the walk learns again from the retained data.

    Attributes:
        epsilon: Privacy loss of everything after the request.
        delta: Failure probability of the claim.
        scope: ``view_joint``: an observer of all messages to all peers but the owners,
            together. For an observer of the last model alone see
            ``accounting.bounds.network.final_model_rdp``.
        certify: ``retrain`` compares with a network that never had the data;
            ``transcript`` says only what the walk itself gives away and is no claim of
            unlearning.
        restart_probability: Chance of a restart at each hop; None is 1/N.
        hops: Hops of the token; None is max(500, 60 N), and more after long training.
        local_batches: Mini-batches that a visit averages.
        walk: ``uniform`` or ``mh`` (uniform in the long run); ``auto`` is ``uniform``
            on complete graphs, else ``mh``.
        lazy: Chance of staying before the walk is asked.
        natural_visit: What other moves do about the requester: ``exclude`` it,
            ``relay`` without a step, or ``noisy``, a visit like any other. Where it is
            somebody's only neighbour it relays, unless ``relearning`` is ``plain``.
        visit_correction: ``importance`` weights steps against uneven visits; ``auto``
            does so unless the graph is complete.
        max_visit_weight: Largest such weight.
        alignment: Step at the requester: ``exact`` descends on its retained data,
            ``corrected`` the same by subtraction (retraining with ``fixed``
            normalization), ``lightweight`` ascends on the forgotten data, noised.
        optimizer: ``sgd``, or ``adam`` whose state travels with the token.
        learning_rate: Step size; at its default see ``relearning``.
        clip_norm: Bound on every forgotten sample's gradient (``lightweight``) and on
            other steps' gradients; None only where no forgotten row is read.
        radius: Trust region around the start, after steps at the requester; None none.
        public_radius: Radius of the public ball that the start is put into, around the
            origin but for ``relearning``; None none.
        residual_cap: Public cap on the distance of the common model to the exact
            minimizer without the data, which must be shown: for strongly convex models
            that were trained near it. None puts the model into the ball of
            ``public_radius`` before its noise too, whose diameter is a cap for any
            model; without that radius it is the worst case of public constants.
        delta0: ``proven`` checks the cap; ``assumed`` takes it on trust, which is
            conditional for convex models and heuristic for neural networks.
        release_noise_std: Noise of the start; None calibrates it.
        visit_noise_std: Noise of each visit; None calibrates it, 0 where a visit reads
            no forgotten row.
        segment_subsampling: Hidden probability with which a ``lightweight`` visit reads
            forgotten rows at all; it adds its noise either way. None is always.
        calibration: ``derived``, or ``lamri_view``: the published noise, with no noise
            at the start; heuristic.
        max_visits: The walk ends before a visit more than this; None has no limit.
        dissemination: How the result is sent: ``tree``, ``flood``, ``push`` or
            ``gossip_average``; see ``engine.messages.transport``.
        noise_mode: ``simulated``: drawn from the seed, repeatable, not for deployment;
            ``secure``: from the operating system, exactly on a grid, never the same
            twice, and calibrated by Rényi's measure: a tenth more noise, and more in
            large models (see ``NewtonFisher``).
        disclose_m: Whether the certificate names the number of forgotten rows.
        relearning: For a start in the ball. ``fitted``: the ball lies around the
            initial parameters of training, and the token starts the nearer to them the
            more noise there is. While ``learning_rate`` and ``optimizer`` are at their
            defaults, steps and batches are fitted to the run too. ``plain``: the token
            starts at the noised model, and every field holds as it stands.
        noise_enters: Where a visit's noise is added. ``gradient``: before the optimizer
            sees it. ``step``: to the model after the optimizer step, times
            ``learning_rate``. That is always heuristic, and the ledger records visits
            that read the forget set as releases without noise, at infinite epsilon.
        noise_constant: The factor kappa of the ``lamri_view`` noise, which the source
            leaves open; see ``accounting.bounds.network.lamri_noise_std``.
    """

    needs: ClassVar[frozenset[RecordPart]] = frozenset({"training_residual"})
    claim: ClassVar[Literal["certified"]] = "certified"
    serves_faults: ClassVar[bool] = True

    @property
    def noised_only(self) -> bool:
        """Whether nothing may be sent before the noised start."""
        return (
            self.certify == "retrain"
            and self.calibration == "derived"
            and self.release_noise_std != 0
        )

    @classmethod
    def preset(cls, name: str) -> "RrDu":
        """Return a named choice of fields.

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
        """Return what of ``needs`` a walk does without: all, from inside a ball.

        Args:
            run: The trained network.
            request: The resolved request.
        """
        return frozenset() if choose_variant(self, run).needs_record else self.needs

    def check_network(self, topology: Topology, request: ForgetRequest) -> None:
        """Refuse a network that no token can walk.

        Args:
            topology: The network.
            request: Who asks, if that is known yet.

        Raises:
            TopologyError: If it is directed or has one peer, or if a plain walk is to
                avoid a requester that is somebody's only neighbour.
        """
        steps.check_network(self, topology, request)

    def check(self, run: TrainedRun, request: ForgetRequest) -> None:
        """Refuse what cannot be walked, proven or paid, before anything is sent.

        Args:
            run: The trained network.
            request: The resolved request.

        Raises:
            UnsupportedRequestError: If ``lightweight`` is asked for several owners, or
                a gossip average in a network with faults.
        """
        steps.check_run(self, run, request)

    def predicted_shift(self, run: TrainedRun, request: ForgetRequest) -> float:
        """Return the public shift that the noise of the start is calibrated to."""
        return steps.plan_claim(self, run, request).start.sensitivity

    def route(self, run: TrainedRun, request: ForgetRequest) -> Route:
        """Return where the token will go; it depends on no data.

        Args:
            run: Gives the network and the draws.
            request: The resolved request, for its requester and its id.

        Returns:
            The route, ended early by ``max_visits``.
        """
        return steps.plan_route(self, run, request)

    def unlearn(
        self,
        run: TrainedRun,
        request: ForgetRequest,
        rng: RngTree,
        *,
        watch: Watch | None = None,
    ) -> Outcome:
        """Walk the token and let every peer take its model.

        Args:
            run: The trained network.
            request: The resolved request.
            rng: The run's draws.
            watch: Sees what the token carries after every hop, for audits.

        Returns:
            The outcome; its certificate lists every constant and its origin.
        """
        return steps.unlearn(self, run, request, rng, watch)
