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
from torch.optim.lr_scheduler import LRScheduler

from dfl_unlearn._core import validate
from dfl_unlearn._core.optimizer_step import step_optimizer
from dfl_unlearn.errors import InvalidArgumentError, InvalidHyperparameterError
from dfl_unlearn.unlearning.single_model.optimizers import LocalOptimizer

StateType = Literal["params", "float32", "bfloat16"]


class DualOptimizer:
    """A ``forget`` and a ``retain`` optimizer of the same parameters.

    Both decay the weights if both have a weight decay: twice per pair of steps.

    Example:
        >>> w = torch.zeros(2, requires_grad=True)
        >>> dual = DualOptimizer([w], torch.optim.Adam([w]), torch.optim.SGD([w]))
        >>> w.sum().backward()
        >>> dual.forget_step()
        >>> dual.zero_grad()
    """

    def __init__(
        self,
        params: Iterable[Tensor],
        forget: torch.optim.Optimizer,
        retain: torch.optim.Optimizer,
        *,
        forget_scheduler: LRScheduler | None = None,
        retain_scheduler: LRScheduler | None = None,
    ) -> None:
        """Combine two optimizers."""
        self.params = list(params)
        self.forget = forget
        self.retain = retain
        self._schedulers = {"forget": forget_scheduler, "retain": retain_scheduler}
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
            scheduler = self._schedulers[name]
            if scheduler is not None and scheduler.optimizer is not optimizer:
                raise InvalidArgumentError(
                    f"{name}_scheduler: must schedule the {name} optimizer, got one of "
                    f"another {type(scheduler.optimizer).__name__}; make it from that"
                )

    def forget_step(self) -> None:
        """Take a forget step from the gradients in ``.grad``."""
        self._step("forget", self.forget)

    def retain_step(self) -> None:
        """Take a retain step from the gradients in ``.grad``."""
        self._step("retain", self.retain)

    def _step(self, name: str, optimizer: torch.optim.Optimizer) -> None:
        step_optimizer(optimizer)
        scheduler = self._schedulers[name]
        if scheduler is not None:
            scheduler.step()

    def zero_grad(self) -> None:
        """Clear the gradients."""
        for p in self.params:
            p.grad = None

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

    def state_dict(self) -> dict[str, Any]:
        """Return the states of both optimizers and their schedulers, by name."""
        state = {
            "forget": self.forget.state_dict(),
            "retain": self.retain.state_dict(),
        }
        for name, scheduler in self._schedulers.items():
            if scheduler is not None:
                state[f"{name}_scheduler"] = scheduler.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state returned by ``state_dict``."""
        self.forget.load_state_dict(state["forget"])
        self.retain.load_state_dict(state["retain"])
        for name, scheduler in self._schedulers.items():
            if scheduler is not None:
                scheduler.load_state_dict(state[f"{name}_scheduler"])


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
        self._shared = [
            name for name, own in (("m", decouple_m), ("v", decouple_v)) if not own
        ]
        self._share_moments()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state from ``state_dict``; shared moments stay shared."""
        super().load_state_dict(state)
        self._share_moments()

    def _share_moments(self) -> None:
        """Make both optimizers hold the same tensors for each shared moment."""
        for p in self.params:
            for name in self._shared:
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

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
        # torch casts what it loads to the parameters' type.
        for state in self.state.values():
            for name in ("m", "v"):
                state[name] = state[name].to(self._dtype or state[name].dtype)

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
