"""Adapters of peft on a transformers model: adding one, keeping one, and merging."""

import copy
import warnings
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from dfl_unlearn._core import validate
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.language.lora_aggregation import Aggregation
from dfl_unlearn.rng import RngTree

_LAYERS = (
    "q_proj",
    "k_proj",
    "v_proj",
    "o_proj",
    "gate_proj",
    "up_proj",
    "down_proj",
    "qkv_proj",
    "gate_up_proj",
    "c_attn",
    "c_fc",
    "c_proj",
)
"""Names of the linear layers that are LoRA target modules."""
_NEOX_LAYERS = ("query_key_value", "dense", "dense_h_to_4h", "dense_4h_to_h")


def with_new_adapter(
    network: nn.Module, rank: int, alpha: float | None, aggregation: Aggregation
) -> nn.Module:
    """Return a network with the same frozen weights, and a fresh adapter."""
    from peft import LoraConfig, get_peft_model

    there = {
        name.rpartition(".")[2]
        for name, part in network.named_modules()
        if type(part).__name__ in ("Linear", "Conv1D")
    }
    chosen = [name for name in _LAYERS if name in there]
    chosen = chosen or [name for name in _NEOX_LAYERS if name in there]
    if not chosen:
        raise UnsupportedModelError(
            "network: must have linear layers named like "
            f"{', '.join(_LAYERS[:4])}, got {', '.join(sorted(there)) or 'none'}; "
            "train all parameters with LanguageModel instead"
        )
    adapter = LoraConfig(
        r=rank,
        lora_alpha=cast(Any, rank if alpha is None else alpha),
        lora_dropout=0.0,
        target_modules=_lora_target_modules(network, chosen),
        fan_in_fan_out="c_attn" in there,
    )
    shared = {id(p): _frozen_parameter(p) for p in network.parameters()}
    adapted: nn.Module = get_peft_model(
        copy.deepcopy(network, shared), cast(Any, adapter)
    )
    prepare_for(aggregation, adapted, redraw=aggregation == "freeze_a")
    return adapted


def prepare_for(aggregation: Aggregation, adapted: nn.Module, *, redraw: bool) -> None:
    """Freeze or extend an adapter in place, as its aggregation needs.

    No run stores a frozen A, so ``redraw`` takes a fresh adapter's from a fixed seed.
    """
    generator = RngTree(0).torch("init")  # the same at all peers
    for name, parameter in adapted.named_parameters():
        if "lora_A" in name and (
            aggregation == "freeze_a" or not parameter.requires_grad
        ):
            parameter.requires_grad_(False)
            if redraw:
                parameter.data = parameter.data.clone()  # it may be the user's
                init_lora_a(parameter.detach(), generator)
    if aggregation == "residual":
        for part in list(adapted.modules()):
            if hasattr(part, "lora_A"):
                _add_residual_matrix(cast(Any, part))


def has_trained_adapter(network: nn.Module) -> bool:
    """Return whether a LoRA adapter is trained; a fresh one has a zero factor."""
    return any(
        bool(value.any())
        for name, value in network.state_dict().items()
        if "lora_B" in name or "lora_embedding_A" in name
    )


def adapter_configs(network: nn.Module) -> list[Any]:
    """Return the configurations of a network's active adapters, if it has any."""
    configs = getattr(network, "peft_config", {})
    layers = adapted_layers(network) if configs else ()
    active = {name for layer in layers for name in layer.active_adapters}
    return [configs[name] for name in configs if name in active] or [*configs.values()]


def has_only_plain_factors(network: Any) -> bool:
    """Return whether an adapter is factors A and B alone, with one alpha / rank."""
    extras = "lora_embedding", "lora_magnitude", "modules_to_save", "trainable_tokens"
    names = (name for name, _ in network.named_parameters())
    return not any(extra in name for name in names for extra in extras) and not any(
        each.use_rslora or each.rank_pattern or each.alpha_pattern
        for each in _lora_configs(network)
    )


def has_own_initialization(network: nn.Module) -> bool:
    """Return whether an adapter's A is drawn otherwise than by ``init_lora_a``."""
    return any(each.init_lora_weights is not True for each in _lora_configs(network))


def is_named_as_trainable(name: str) -> bool:
    """Return whether a parameter's name shows that it belongs to an adapter."""
    return "lora_" in name or "modules_to_save" in name


def trains_only_factors(adapted: nn.Module) -> bool:
    """Return whether exactly the factors A and B train, as their names show."""
    return all(
        parameter.requires_grad
        == ("lora_A" in name or "lora_B" in name)
        == is_named_as_trainable(name)
        for name, parameter in adapted.named_parameters()
    )


def trainable_adapter(network: nn.Module, *, by_name: bool) -> nn.Module:
    """Return a network with the same weights, in which all trains that does in peft."""
    shared = {id(p): _frozen_parameter(p) for p in network.parameters()}
    adapted = copy.deepcopy(network, shared)
    if by_name or not adapted_layers(network):
        for name, parameter in adapted.named_parameters():
            parameter.requires_grad_(is_named_as_trainable(name))
    elif _is_set_up_for_training(network):
        for parameter in network.parameters():
            shared[id(parameter)].requires_grad_(parameter.requires_grad)
    else:
        _unfreeze_as_configured(adapted)
    return adapted


def layer_scales(adapted: nn.Module) -> dict[str, float]:
    """Return the scale of each LoRA layer's product, by the name of its A."""
    return {
        f"{name}.lora_A.{adapter}.weight": scale
        for name, layer in adapted.named_modules()
        if hasattr(layer, "lora_A")
        for adapter, scale in cast(Any, layer).scaling.items()
    }


def _lora_configs(network: nn.Module) -> list[Any]:
    return [each for each in adapter_configs(network) if hasattr(each, "use_rslora")]


def adapted_layers(network: nn.Module) -> list[Any]:
    """Return the layers that peft has put around those of the base model."""
    from peft.tuners.tuners_utils import BaseTunerLayer

    return [part for part in network.modules() if isinstance(part, BaseTunerLayer)]


def own_parameters(layer: Any) -> dict[str, nn.Parameter]:
    """Return the parameters that an adapter adds to a layer, by name."""
    named = layer.named_parameters()
    return {name: x for name, x in named if not name.startswith("base_layer.")}


def _is_set_up_for_training(network: nn.Module) -> bool:
    """Return whether an adapter trains on a frozen base, as after get_peft_model."""
    layers = adapted_layers(network)
    own = (x for layer in layers for x in own_parameters(layer).values())
    is_frozen = not all(x.requires_grad for x in network.parameters())
    return is_frozen and any(x.requires_grad for x in own)


def _unfreeze_as_configured(adapted: nn.Module) -> None:
    """Unfreeze a frozen adapter, as ``is_trainable=True`` does when peft loads it."""
    from peft.functional import set_requires_grad

    layers = adapted_layers(adapted)
    set_requires_grad(adapted, [name for x in layers for name in x.active_adapters])
    for config in adapter_configs(adapted):
        bias = getattr(config, "bias", "none")
        for layer in {"none": (), "all": adapted.modules()}.get(bias, layers):
            if isinstance(getattr(layer, "bias", None), nn.Parameter):
                layer.bias.requires_grad_()


def _lora_target_modules(network: nn.Module, names: list[str]) -> list[str] | str:
    """Return the LoRA targets; in a vision-language model, only the language layers."""
    for decoder in ("language_model", "text_model"):  # as in LLaVA and Idefics3
        if any(decoder in name for name, _ in network.named_modules()):
            return rf".*{decoder}.*\.({'|'.join(names)})"
    return names


def init_lora_a(a: Tensor, generator: torch.Generator) -> None:
    """Initialize an adapter's A in place, as peft does."""
    bound = 1 / a.shape[1] ** 0.5
    drawn = torch.empty_like(a, device="cpu")
    a.copy_(drawn.uniform_(-bound, bound, generator=generator))


def _add_residual_matrix(adapted: Any) -> None:
    """Add an untrained residual matrix to an adapted layer's weight."""

    def more(layer: Any, inputs: tuple[Tensor, ...], outputs: Tensor) -> Tensor:
        residual = layer.residual.detach()
        return outputs + F.linear(inputs[0].to(residual), residual).to(outputs)

    layer = adapted.base_layer
    size = adapted.out_features, adapted.in_features
    zeros = torch.zeros(size, device=layer.weight.device)
    layer.register_parameter("residual", nn.Parameter(zeros))
    layer.register_forward_hook(more)


def _frozen_parameter(parameter: nn.Parameter) -> nn.Parameter:
    return nn.Parameter(parameter.detach(), requires_grad=False)


def unfreeze_and_merge_residuals(network: Any) -> Any:
    """Turn frozen weights back into parameters, and merge residuals into weights."""
    for part in list(network.modules()):
        for name, buffer in list(part.named_buffers(recurse=False)):
            if name in ("weight", "bias"):
                delattr(part, name)
                part.register_parameter(name, nn.Parameter(buffer, requires_grad=False))
        residual = getattr(part, "residual", None)
        if isinstance(residual, nn.Parameter):
            turned = residual if isinstance(part, nn.Linear) else residual.T
            part.weight.data = part.weight.data + turned.detach().to(part.weight)
            delattr(part, "residual")
            part._forward_hooks.clear()
    return network


def with_adapter_merged(network: Any) -> Any:
    """Merge an adapter in place, and untie the embeddings if it changes one side."""
    for weight in unfreeze_and_merge_residuals(network).parameters():
        weight.data = weight.data.clone()  # tied and replicated layers share theirs
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(tie_word_embeddings|no longer tied)")
        configs = network.config, network.config.get_text_config()
        was_tied = any(getattr(each, "tie_word_embeddings", False) for each in configs)
        try:
            network = network.merge_and_unload()
        except (NotImplementedError, AttributeError) as error:
            raise UnsupportedModelError(
                "network: must have one adapter that peft can merge, got "
                f"{validate.safe_repr(error)}; save the adapter alone with "
                "model.network(params).save_pretrained(folder)"
            ) from error
    inputs, head = network.get_input_embeddings(), network.get_output_embeddings()
    is_tied = was_tied and head.weight.equal(inputs.weight)
    if is_tied:
        head.weight = inputs.weight
    for config in configs:
        config.tie_word_embeddings = is_tied
    return network
