r"""Noise calibration for Newton/Fisher.

Let :math:`\Delta` be the public bound on every peer's distance to its target (plus 1 %
for rounding) and s the noise that (epsilon, delta) requires at sensitivity 1
(``docs/derivations.md`` D8):

========================  =========================  ===============================
placement                 noise                      sensitivity
========================  =========================  ===============================
``broadcast_model``       one vector                 :math:`\Delta`, jointly
``broadcast_correction``  one vector, times a_i      :math:`\Delta / a_i`, per peer
``independent``           one vector per peer        :math:`\sqrt N \Delta` jointly,
                                                     :math:`\Delta` per peer
stack                     one vector of N P numbers  :math:`\Delta`, jointly
========================  =========================  ===============================

For a stack (``target="dsgd_fixed_point"``) the bound applies to all models jointly, so
the release is a single vector too. Secure noise uses a grid of step g: the sensitivity
of a release of P numbers grows by :math:`g \sqrt P`, and s is calibrated by Rényi DP.
"""

import math
from dataclasses import dataclass

from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.accounting.mechanisms import Mechanism
from dfl_unlearn.accounting.noise.clip_and_add_noise import GaussianRelease
from dfl_unlearn.accounting.rdp import RdpCurve, rdp_curve_of
from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.unlearning.protocols.newton.hyperparameters import NewtonFields

_SAFE = 1 + 1e-9  # margin on secure noise, since sums of RDP curves round up


@dataclass(frozen=True, kw_only=True)
class ReleasePlan:
    """The Gaussian releases of an outcome, determined by public values only.

    There are ``count`` independent copies of ``release``, each of dimension
    ``coordinates``; the covered observer sees ``seen`` of them.
    """

    release: GaussianRelease
    count: int
    seen: int
    coordinates: int

    @property
    def mechanism(self) -> Mechanism:
        """The mechanism of one release."""
        return self.release.mechanism(self.coordinates)

    @property
    def sensitivity(self) -> float:
        """Joint sensitivity of the releases that the observer sees."""
        return self.release.shift(self.coordinates) * math.sqrt(self.seen)

    @property
    def curve(self) -> RdpCurve | None:
        """RDP curve of the observed releases; None unless the noise is secure."""
        if self.release.grid is None:
            return None
        return self.seen * rdp_curve_of(self.mechanism)


def calibrate_release_noise(
    protocol: NewtonFields, run: TrainedRun, shift: float
) -> ReleasePlan:
    """Return the releases of the table above, each of sensitivity ``shift``."""
    coordinates, count = run.model.size, 1
    if protocol.stacked:
        coordinates *= run.topology.n
    elif protocol.noise_placement == "independent":
        count = run.topology.n
    seen = count if protocol.scope == "joint" else 1  # these together meet epsilon
    method = protocol.calibration
    if method == "oracle_residual":
        method = "analytic"
    if protocol.noise_mode == "secure":
        scale = gaussian_noise_std(protocol.epsilon, protocol.delta, 1.0, "rdp")
        release = GaussianRelease.on_grid(
            sensitivity=shift,
            noise_multiplier=scale * math.sqrt(seen) * _SAFE,
            coordinates=coordinates,
        )
    else:
        noise_std = gaussian_noise_std(
            protocol.epsilon, protocol.delta, shift * math.sqrt(seen), method
        )
        release = GaussianRelease(sensitivity=shift, noise_std=noise_std)
    return ReleasePlan(release=release, count=count, seen=seen, coordinates=coordinates)


def per_peer_ledger_notes(protocol: NewtonFields) -> tuple[str, ...]:
    """Return the ledger note for per-peer noise under scope ``release``."""
    if protocol.noise_placement != "independent" or protocol.scope != "release":
        return ()
    return (
        "the ledger accounts all peers' releases to every observer, as if all were "
        "published",
    )
