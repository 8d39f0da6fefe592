"""Two optimizers of the same parameters, one per objective, each with its own state.

Zhong, Luo and Liu (2025), DualOptim: Enhancing efficacy and stability in machine
unlearning with dual optimizers, NeurIPS, arXiv 2504.15827 [code: CityU-MLO/DualOptim].
The method itself simply composes two optimizers. ``DecoupledAdam`` implements the
ablation of its Table 17, in which each moment of Adam is either shared or separate.

Deviation: the published ablation optimizer also reads the forget buffers in retain
steps, so its table rows with one decoupled moment are not decoupled [code]. Here a
shared moment sees all gradients and is bias-corrected with the joint step count; a
decoupled one sees only its own gradients and count.
"""

from collections.abc import Iterable
from typing import Any, Literal, get_args

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError, InvalidHyperparameterError
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

StateType = Literal["params", "float32", "bfloat16"]


class DualOptimizer:
    """A ``forget`` and a ``retain`` optimizer of the same parameters.

    Both decay the weights if both have a weight decay: twice per pair of steps.
    """

    def __init__(
        self,
        params: Iterable[Tensor],
        forget: torch.optim.Optimizer,
        retain: torch.optim.Optimizer,
    ) -> None:
        """Combine two optimizers."""
        self.params = list(params)
        self.forget = forget
        self.retain = retain
        wanted = {id(p) for p in self.params}
        if forget is retain:
            raise InvalidArgumentError(
                "retain: must be another optimizer than forget, got the same object; "
                "create one for each, or use the method without dual-optim"
            )
        for name, optimizer in (("forget", forget), ("retain", retain)):
            held = {id(p) for group in optimizer.param_groups for p in group["params"]}
            if held != wanted:
                raise InvalidArgumentError(
                    f"{name}: must hold the {len(wanted)} tensors of params, got "
                    f"{len(held)} of which {len(held & wanted)} are the same objects; "
                    "make both optimizers from the same list"
                )

    @property
    def optimizer_floats(self) -> int:
        """Number of floats of optimizer state; a shared buffer counts once."""
        held = {
            id(value): value.numel()
            for optimizer in (self.forget, self.retain)
            for p in self.params
            for value in optimizer.state.get(p, {}).values()
            if isinstance(value, Tensor) and value.shape == p.shape and value.ndim
        }
        return sum(held.values())


class DecoupledAdam(DualOptimizer):
    """Two Adams that share the first moment, the second, both or none.

    With both shared it is bitwise identical to ``torch.optim.Adam`` on the alternating
    gradients, and with none to two of them (likewise for AdamW).

    State in bfloat16 uses unbiased stochastic rounding: a second moment changes by 1 -
    beta2 = 0.1 % per step, below the resolution of bfloat16 (0.4 %), and would stall
    under round-to-nearest.
    """

    def __init__(
        self,
        params: Iterable[Tensor],
        forget: LocalOptimizer,
        retain: LocalOptimizer,
        *,
        decouple_m: bool = True,
        decouple_v: bool = True,
        state_dtype: StateType = "params",
        generator: torch.Generator | None = None,
    ) -> None:
        """Initialize the moments to zero; a shared moment needs equal betas."""
        check_moment_sharing(
            forget, retain, decouple_m=decouple_m, decouple_v=decouple_v
        )
        validate.one_of(get_args(StateType), state_dtype=state_dtype)
        if state_dtype == "bfloat16" and generator is None:
            raise InvalidHyperparameterError(
                "generator: must be given with state_dtype='bfloat16', got None; its "
                "rounding is random, see RngTree.torch"
            )
        listed = list(params)
        halves = [
            _PerMomentAdam(listed, spec, state_dtype, generator)
            for spec in (forget, retain)
        ]
        super().__init__(listed, *halves)
        decoupled = {"m": decouple_m, "v": decouple_v}
        shared = [name for name, is_own in decoupled.items() if not is_own]
        # Both optimizers hold the same tensors for a shared moment and its step count.
        for p in listed:
            for name in shared:
                for key in (name, f"{name}_steps"):
                    self.retain.state[p][key] = self.forget.state[p][key]


class _PerMomentAdam(torch.optim.Optimizer):
    """Adam or AdamW with a separate step count for each moment."""

    def __init__(
        self,
        params: list[Tensor],
        spec: LocalOptimizer,
        state_dtype: StateType,
        generator: torch.Generator | None,
    ) -> None:
        defaults = {
            "lr": spec.learning_rate,
            "betas": spec.betas,
            "eps": spec.eps,
            "weight_decay": spec.weight_decay,
        }
        super().__init__(params, defaults)
        self._decays_params = spec.kind == "adamw"
        self._dtype = None if state_dtype == "params" else getattr(torch, state_dtype)
        self._generator = generator
        for p in params:
            for name in ("m", "v"):
                self.state[p][name] = torch.zeros_like(p, dtype=self._dtype)
                self.state[p][f"{name}_steps"] = torch.tensor(0.0)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Take a step, in torch's order of operations for bitwise equality."""
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    self._update(p, p.grad, group)

    def _update(self, p: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        state, rate, (beta1, beta2) = self.state[p], group["lr"], group["betas"]
        if group["weight_decay"] and self._decays_params:
            p.mul_(1 - rate * group["weight_decay"])
        elif group["weight_decay"]:
            gradient = gradient.add(p, alpha=group["weight_decay"])
        m = state["m"].to(p).lerp(gradient, 1 - beta1)
        v = (state["v"].to(p) * beta2).addcmul_(gradient, gradient, value=1 - beta2)
        for name, value in (("m", m), ("v", v)):
            state[f"{name}_steps"] += 1
            state[name].copy_(self._to_state_dtype(value))
        correction1 = 1 - beta1 ** state["m_steps"].item()
        correction2 = 1 - beta2 ** state["v_steps"].item()
        scale = (v.sqrt() / correction2**0.5).add_(group["eps"])
        p.addcdiv_(m, scale, value=-rate / correction1)

    def _to_state_dtype(self, moment: Tensor) -> Tensor:
        if self._dtype == torch.bfloat16:
            assert self._generator is not None
            return stochastic_round_bfloat16(moment, self._generator)
        return moment


def check_moment_sharing(
    forget: LocalOptimizer,
    retain: LocalOptimizer,
    *,
    decouple_m: bool,
    decouple_v: bool,
) -> None:
    """Check that two optimizers support the requested sharing of moments."""
    validate.of_type(LocalOptimizer, forget_optimizer=forget, retain_optimizer=retain)
    validate.of_type(bool, decouple_m=decouple_m, decouple_v=decouple_v)
    for name, spec in (("forget_optimizer", forget), ("retain_optimizer", retain)):
        if spec.kind == "sgd":
            raise InvalidHyperparameterError(
                f"{name}: must be of kind adam or adamw where moments are shared or "
                "stored in another dtype, got 'sgd'; decouple both and use "
                "state_dtype='params'"
            )
    for own, k in ((decouple_m, 0), (decouple_v, 1)):
        if not own and forget.betas[k] != retain.betas[k]:
            raise InvalidHyperparameterError(
                f"betas: must be equal for a shared moment, got {forget.betas[k]} and "
                f"{retain.betas[k]}; decouple it"
            )


def stochastic_round_bfloat16(value: Tensor, generator: torch.Generator) -> Tensor:
    """Round a tensor to bfloat16 stochastically, without bias.

    Values that bfloat16 represents exactly are unchanged.
    """
    bits = value.float().view(torch.int32)
    noise = torch.randint(2**16, bits.shape, dtype=torch.int32, generator=generator)
    upper = (bits + noise.to(bits.device)) & -(2**16)
    return upper.view(torch.float32).bfloat16()
