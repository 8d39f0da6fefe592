"""Loss constants for the rewinding bound: user-supplied, proven or estimated.

A user-supplied constant counts as assumed, and an estimate makes the certificate
heuristic. Neither can declare a loss convex or smooth that is known not to be.
"""

from dataclasses import dataclass, replace

from torch import nn

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.bounds.rewind_sensitivity import (
    Regime,
    weakly_convex_step_fits,
)
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.errors import SensitivityUnprovenError
from dfl_unlearn.models.curvature.smoothness import (
    estimate_gradient_bound,
    estimate_smoothness,
)
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree
from dfl_unlearn.unlearning.methods.rewind.hyperparameters import R2dHyperparameters
from dfl_unlearn.unlearning.single_model.interface import LocalTask
from dfl_unlearn.unlearning.single_model.workspace import LocalWork

_NAMES = {
    "smoothness": "smoothness (L)",
    "gradient_bound": "gradient bound (G)",
    "strong_convexity": "strong convexity (mu)",
}
_HIDDEN = ("huber-network", "mlp", "small-cnn", "resnet8")
_FLATTENING = ("cross-entropy", "binary-logistic")
_KINKS = (nn.ReLU, nn.ReLU6, nn.LeakyReLU, nn.PReLU, nn.MaxPool2d)
_LAST_DIGITS = 1e-12


@dataclass(frozen=True, kw_only=True)
class LossConstants:
    """Known constants of the loss; None if unknown.

    Attributes:
        smoothness: L, including l2 and weight decay.
        gradient_bound: G, the bound on the data term's gradient.
        strong_convexity: mu >= 0; None if the loss may not be convex.
        weak_convexity: rho, the proven bound on the negative curvature of a nonconvex
            loss; always None with gossip, for which no such bound is derived.
        nonconvex: Whether the model's type is known and gives no convexity: a neural
            network with hidden layers, or softmax with clipped gradients.
    """

    smoothness: Assumption | None
    gradient_bound: Assumption | None
    strong_convexity: Assumption | None
    weak_convexity: Assumption | None = None
    nonconvex: bool

    def regime(self, method: R2dHyperparameters, rate: float) -> Regime:
        """Return the requested regime; with ``auto``, the tightest known one."""
        self.check_regime(method)
        if method.regime != "auto":
            return method.regime
        if method.bound == "published" or self.smoothness is None:
            return "nonconvex"
        smooth = float(self.smoothness.value)
        if self.strong_convexity is None:
            rho = self.weak_convexity
            if rho and weakly_convex_step_fits(rate, smooth, float(rho.value)):
                return "weakly_convex"
            return "nonconvex"
        product = rate * smooth
        if float(self.strong_convexity.value) > 0 and product < 2:
            return "strongly_convex"
        return "convex" if product <= 2 else "nonconvex"

    def check_regime(self, method: R2dHyperparameters) -> None:
        """Reject the regime ``weakly_convex`` where no rho is proven."""
        if method.regime == "weakly_convex" and self.weak_convexity is None:
            raise SensitivityUnprovenError(
                "regime: must be one whose constants are known, got 'weakly_convex', "
                "which is proven only for one huber-network that was trained without "
                "gossip or clipping and is rewound with reentry='requester'; use "
                "regime='auto'"
            )

    def assumptions(self, regime: Regime) -> list[Assumption]:
        """Return the constants that the bound of a regime uses."""
        used = ["smoothness", "gradient_bound"]
        used += ["strong_convexity"] if regime == "strongly_convex" else []
        found = []
        for key in used:
            constant: Assumption | None = getattr(self, key)
            if constant is None:
                constant = Assumption(
                    name="",
                    value="no bound is known",
                    source="proven",
                    state="violated",
                    note=f"give {key}, or safety to have it estimated",
                )
            found.append(replace(constant, name=_NAMES[key]))
        if regime == "weakly_convex":
            assert self.weak_convexity is not None
            found.append(self.weak_convexity)
        return [*found, self._convexity_assumption(regime)]

    def _convexity_assumption(self, regime: Regime) -> Assumption:
        """Return the assumption behind the convexity regime."""
        convex = self.strong_convexity
        known = convex is not None and convex.source == "proven"
        note = "known from the model's registered type"
        if regime == "nonconvex":
            known, note = True, "only smoothness of the loss is required"
        elif regime == "weakly_convex":
            known = True
        elif self.nonconvex:
            note = "the model's registered type is not convex; use regime='nonconvex'"
        elif not known:
            note = "stated by the caller"
        wrong = regime in ("convex", "strongly_convex") and self.nonconvex
        return Assumption(
            name="regime",
            value=regime,
            source="proven" if known or wrong else "assumed",
            state="violated" if wrong else "held",
            note=note,
        )


def gather_constants(
    method: R2dHyperparameters,
    task: LocalTask[TensorBatch],
    work: LocalWork,
    rng: RngTree,
) -> LossConstants | None:
    """Collect the constants: user-supplied first, then known, then estimated.

    Return None if the compute budget runs out first.
    """
    history = task.history
    assert history is not None
    found: dict[str, Assumption | None] = {}
    for name in _NAMES:
        value: float | None = getattr(method, name)
        found[name] = getattr(history, name)
        if value is not None:
            decay = task.model.l2 + history.weight_decay
            found[name] = user_stated_constant(name, value, task.model, decay)
    if method.safety is not None:
        for name in ("smoothness", "gradient_bound"):
            if found[name] is None:
                found[name] = _estimate_constant(name, method.safety, task, work, rng)
                if found[name] is None:
                    return None
    return LossConstants(
        **found,
        weak_convexity=None if history.gossip else history.weak_convexity,
        nonconvex=nonconvex_by_type(task.model)
        or (task.model.convex and history.strong_convexity is None),
    )


def nonconvex_by_type(model: FlatModel) -> bool:
    """Return whether a model's type is known to have a non-convex loss."""
    named = model.recipe is not None and model.recipe["use"] in _HIDDEN
    return not model.convex and (named or model.structure is not None)


def user_stated_constant(
    name: str, value: float, model: FlatModel, decay: float
) -> Assumption:
    """Return a user-supplied constant, marked violated if it cannot hold.

    ReLU has a discontinuous gradient and hence no smoothness constant. Losses are
    bounded below, so no objective has a smoothness below its decay. Logistic losses
    flatten far from the origin, so their decay is all of their strong convexity.
    """
    wrong = None
    if name == "smoothness" and _is_nonsmooth(model):
        wrong = (
            "the gradient of ReLU is discontinuous, so no such constant exists; use a "
        )
        wrong += "smooth model"
    elif name == "smoothness" and value < decay * (1 - _LAST_DIGITS):
        wrong = f"l2 and weight decay alone are {decay:g}; L includes them"
    elif (
        name == "strong_convexity"
        and value > decay * (1 + _LAST_DIGITS)
        and model.convex
        and (model.label_loss or model.loss_name) in _FLATTENING
    ):
        wrong = f"a logistic loss has no more than its l2 and weight decay, {decay:g}"
    return Assumption(
        name=name,
        value=value,
        source="assumed",
        state="held" if wrong is None else "violated",
        note="given by the caller" + ("" if wrong is None else f", but {wrong}"),
    )


def _is_nonsmooth(model: FlatModel) -> bool:
    if model.convex or model.structure is not None:
        return not model.convex
    return any(isinstance(module, _KINKS) for _, module in model.modules())


def _estimate_constant(
    name: str,
    safety: float,
    task: LocalTask[TensorBatch],
    work: LocalWork,
    rng: RngTree,
) -> Assumption | None:
    """Estimate a constant as its maximum over checkpoints; None if out of budget."""
    history, data = task.history, task.retain
    assert history is not None
    assert data is not None

    def count(gradients: int) -> None:
        work.sample_gradients += gradients

    found: list[Assumption] = []
    states = [*history.checkpoints.values(), task.params]
    for params in states:
        if work.spent():
            return None
        if name == "smoothness":
            each = estimate_smoothness(
                task.model, params, data, rng=rng, safety=safety, count=count
            )
            decayed = float(each.value) + safety * history.weight_decay
            found.append(replace(each, value=decayed))
        else:
            found.append(
                estimate_gradient_bound(
                    task.model, params, data, safety=safety, count=count
                )
            )
    largest = max(found, key=lambda each: float(each.value))
    return replace(
        largest,
        note=f"maximum over {len(states)} checkpoints and {len(data)} retained "
        f"samples, times {safety:g}: an observed value, not a bound",
    )
