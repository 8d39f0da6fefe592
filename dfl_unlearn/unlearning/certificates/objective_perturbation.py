"""Guarantee of an update whose residual gradient is masked by objective perturbation.

Guo et al. (2020), *Certified data removal from machine learning models*, theorem 3: if
the loss has a term <b, w> with b ~ N(0, s^2 I) and an update leaves a gradient of norm
at most c, the updated weights equal those of retraining with noise shifted by at most
c. The theorem treats the residual gradient as independent of the noise, and an update
that rounds its result shows that this assumption is needed. The certificate is
therefore conditional, and names the condition.

Deviation from the papers: every update samples fresh noise, and Newton steps minimize
the newly perturbed objective. The papers reuse the noise of training, but an observer
of two models with the same b (the trained model and an update, or two updates) learns
the exact difference of their loss gradients, which reveals the forget set.
"""

from dataclasses import dataclass

from dfl_unlearn._core import validate
from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.gaussian import gaussian_noise_std
from dfl_unlearn.engine.rejected_attempts import HINDSIGHT
from dfl_unlearn.errors import ResidualExceedsCapError
from dfl_unlearn.unlearning.hyperparameter_checks import check_epsilon_and_delta


@dataclass(frozen=True, kw_only=True)
class HiddenGradient:
    """Privacy parameters and step limit of an update with objective perturbation.

    ``epsilon`` is > 0 and ``delta`` in (0, 1). At most ``most_steps`` Newton steps
    reduce the residual gradient.
    """

    epsilon: float = 1.0
    delta: float = 1e-4
    most_steps: int = 10

    def __post_init__(self) -> None:
        """Validate the hyperparameters."""
        check_epsilon_and_delta(self.epsilon, self.delta)
        validate.integer(most_steps=self.most_steps, at_least=1)

    def cap(self, noise_std: float) -> float:
        """Return the largest gradient norm that noise of this scale masks."""
        return noise_std / gaussian_noise_std(self.epsilon, self.delta, 1.0)

    def left_over(self, cap: float) -> float:
        """Return the allowed residual gradient norm; the solver aims at 1% of it.

        Where the number of steps changes with the noise, the result jumps by the
        residual. The models skipped by such jumps must have probability below delta
        (D26).
        """
        return cap * self.delta

    def assumptions(self, noise_std: float, left: float) -> list[Assumption]:
        """Return the assumptions for a residual gradient of norm ``left``."""
        return [
            Assumption(
                name="noise of training",
                value=noise_std,
                source="set",
                note="sampled for this release only, secret, and part of the "
                "minimized objective",
            ),
            Assumption(
                name="gradient cap",
                value=self.cap(noise_std),
                source="set",
                note="derived from epsilon, delta and the noise; depends on no "
                "measurement",
            ),
            Assumption(
                name="gradient left over",
                value=left,
                source="measured",
                note="of the loss on the retain set, in float64; at most the gradient "
                "cap",
            ),
            Assumption(
                name="gradient left over does not depend on the noise",
                value=True,
                source="assumed",
                state="unknown",
                note="assumed by theorem 3 of Guo et al.",
            ),
        ]

    def missed(self, cap: float, evidence: str) -> ResidualExceedsCapError:
        """Return the error for steps that did not get below the bound."""
        return ResidualExceedsCapError(
            f"most_steps: must be enough for a gradient of at most {cap:.3g}, got "
            f"{self.most_steps}, which is too few; nothing was released. Choose more "
            f"steps, or a larger epsilon, for all requests in advance; {HINDSIGHT}",
            evidence=evidence,
        )
