r"""The noised start of RR-DU, and the certificate that it gives the whole walk.

The trained model is projected onto a public ball of radius R, as any model that never
saw the forget set would be. The two are then at most :math:`\Delta_0 = 2R` apart, so
the first message is a Gaussian release with that sensitivity. Every later step reads
only the retain set, and is the same randomized map in both walks. The joint view of all
other peers is therefore one Gaussian mechanism (``docs/derivations.md`` D14). This
needs no convexity.
"""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

from dfl_unlearn.accounting.certificate import Assumption, Certificate, certify
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.noise.clip_and_add_noise import (
    GaussianRelease,
    project_ball_,
)
from dfl_unlearn.accounting.rdp import rdp_curve_of
from dfl_unlearn.accounting.references import NOT_FINITE
from dfl_unlearn.data.forget import ResolvedRequest
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.certificates.shared_assumptions import (
    observers_without_prior_view,
)
from dfl_unlearn.unlearning.certificates.simulated_or_secure_noise import (
    NOT_REPEATABLE,
    secure_noise_assumptions,
)
from dfl_unlearn.unlearning.protocols.rr_du.hyperparameters import RrDuFields
from dfl_unlearn.unlearning.protocols.rr_du.token_route import Route
from dfl_unlearn.unlearning.protocols.rr_du.walk_hyperparameters import (
    initial_parameters,
)
from dfl_unlearn.unlearning.protocols.rr_du.walk_planning import (
    route_assumptions,
    walk_exposure,
)
from dfl_unlearn.unlearning.requests.participants_under_churn import (
    training_fault_notes,
)

_ROUNDING = 1 + 1e-9  # a margin above the rounding error of norms and quotients
_MOSTLY_NOISE = 0.1
_LEARNS_AGAIN = (
    "rr-du erases the trained model by noise and relearns, so a smaller ε costs little "
    "accuracy."
)


def calibrate_start(protocol: RrDuFields, size: int) -> GaussianRelease:
    """Return the release of a model of ``size`` numbers, from public values."""
    diameter = 2 * protocol.public_radius * _ROUNDING
    epsilon, delta = protocol.epsilon, protocol.delta
    if protocol.noise_mode == "secure":
        multiplier = gaussian_noise_std(epsilon, delta, 1.0, "rdp") * _ROUNDING
        return GaussianRelease.on_grid(
            sensitivity=diameter, noise_multiplier=multiplier, coordinates=size
        )
    multiplier = gaussian_noise_std(epsilon, delta, 1.0) * _ROUNDING
    return GaussianRelease(sensitivity=diameter, noise_std=diameter * multiplier)


@dataclass(frozen=True, kw_only=True, eq=False)
class NoisedStart:
    """The ball and the noise that turn the trained model into the token's start.

    Attributes:
        protocol: The hyperparameters.
        centre: The ball's centre, ``(P,)`` float64.
        release: The sensitivity and the noise.
    """

    protocol: RrDuFields
    centre: Tensor
    release: GaussianRelease

    @classmethod
    def of(cls, protocol: RrDuFields, run: TrainedRun) -> NoisedStart:
        """Centre the ball as ``relearning`` says, and calibrate the noise."""
        if protocol.relearning == "fitted":
            centre = initial_parameters(run)
        else:
            centre = torch.zeros(run.model.size, dtype=torch.float64)
        release = calibrate_start(protocol, run.model.size)
        return cls(protocol=protocol, centre=centre, release=release)

    def clipped(self, theta: Tensor) -> Tensor:
        """Return the nearest model in the ball."""
        change = theta - self.centre
        project_ball_(change, self.protocol.public_radius)
        return self.centre + change

    @property
    def signal_share(self) -> float:
        """The largest fraction of the release's mean square that is not noise."""
        radius = self.protocol.public_radius
        noise = math.sqrt(len(self.centre)) * self.release.noise_std
        return (radius / math.hypot(radius, noise)) ** 2

    def denoised(self, released: Tensor) -> Tensor:
        """Return the token's first model; this is post-processing of the release.

        The factor ``signal_share`` minimizes the squared error at the ball's boundary.
        The token thus starts from the initial parameters if the release is mostly
        noise, and from the clipped model if not.
        """
        if self.protocol.relearning == "plain":
            return self.clipped(released)
        return self.centre.lerp(released, self.signal_share)

    def diagnostics(self) -> dict[str, float | str]:
        """Return the noise and the signal fraction, with a note if that is small."""
        share = self.signal_share
        note = {"note": _LEARNS_AGAIN} if share < _MOSTLY_NOISE else {}
        return {
            "start_noise_std": self.release.noise_std,
            "signal_share": share,
            **note,
        }

    def _assumptions(
        self, run: TrainedRun, request: ResolvedRequest, route: Route
    ) -> tuple[Assumption, ...]:
        """Return every constant and condition of the guarantee.

        The ball bounds the whole vector, running statistics included, however it was
        trained. Later batches of retained samples are post-processing under any loss,
        provided that its constants do not depend on the forget set.
        """
        loss_constants = run.model.loss_condition
        return (
            Assumption(
                name="residual cap (Delta_0)",
                value=self.release.sensitivity,
                source="set",
                note="public; the initial noise is calibrated to this bound only",
            ),
            Assumption(
                name="ball of the start",
                value=self.protocol.public_radius,
                source="clipped",
                note="the model is projected onto it before noise is added, as is any "
                "reference model, so the two are at most the residual cap apart",
            ),
            Assumption(
                name="steps after the start",
                value="retain set only",
                source="proven",
                note="so they are the same in the reference and spend no privacy "
                "budget",
            ),
            *secure_noise_assumptions(self.release, run.model.size, of="the start"),
            *run.conditions(request, steps=False),
            *([] if loss_constants is None else [loss_constants]),
            *route_assumptions(route),
        )

    def certificate(
        self,
        run: TrainedRun,
        request: ResolvedRequest,
        route: Route,
    ) -> Certificate:
        """Return the guarantee of the release, and so of all that follows it."""
        protocol, release, size = self.protocol, self.release, run.model.size
        secure = protocol.noise_mode == "secure"
        notes = [
            NOT_FINITE,
            "the number of samples at each peer and the indices of the forgotten "
            "ones are treated as public",
        ]
        if (norm := release.noise_std * math.sqrt(size)) > 10:
            notes.append(
                f"the initial noise has a norm of about {norm:.3g}: the walk relearns "
                "from the retain set, and little of the trained model remains"
            )
        notes += training_fault_notes(run)
        return certify(
            method="rr-du",
            request_id=request.request_id,
            group_size=request.size(run.data) if protocol.disclose_m else None,
            scope="view_joint",
            epsilon=protocol.epsilon,
            delta=protocol.delta,
            sensitivity=release.shift(size),
            bound="capped",
            noise_std=release.noise_std,
            noise_mode=protocol.noise_mode,
            accountant="rdp" if secure else "exact_gaussian",
            curve=rdp_curve_of(release.mechanism(size)) if secure else None,
            assumptions=self._assumptions(run, request, route),
            observers=observers_without_prior_view(run, request),
            exposure=walk_exposure(run, request),
            reference="what rr-du would produce if it started from a model that never "
            "saw the forget set",
            notes=(*notes, *([NOT_REPEATABLE] if secure else [])),
            adaptive=request.adaptive,
        )
