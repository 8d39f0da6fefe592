"""LoRA adapters on a transformers model: adding one, keeping one, and merging."""

import copy
import warnings
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional as F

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
    return prepared_for(aggregation, adapted)


def prepared_for(aggregation: Aggregation, adapted: nn.Module) -> nn.Module:
    """Freeze or extend a fresh adapter in place, as its aggregation needs."""
    if aggregation == "freeze_a":
        generator = RngTree(0).torch("init")  # the same at all peers
        for name, parameter in adapted.named_parameters():
            if "lora_A" in name:
                init_lora_a(parameter.detach(), generator)
                parameter.requires_grad_(False)
    elif aggregation == "residual":
        for part in list(adapted.modules()):
            if hasattr(part, "lora_A"):
                _add_residual_matrix(cast(Any, part))
    return adapted


def has_trained_adapter(network: nn.Module) -> bool:
    """Return whether a LoRA adapter is trained; a fresh one has a zero factor."""
    return any(
        bool(value.any())
        for name, value in network.state_dict().items()
        if "lora_B" in name or "lora_embedding_A" in name
    )


def has_only_plain_factors(network: Any) -> bool:
    """Return whether an adapter is factors A and B alone, with one alpha / rank."""
    extras = "lora_embedding", "lora_magnitude", "modules_to_save", "trainable_tokens"
    names = (name for name, _ in network.named_parameters())
    return not any(extra in name for name in names for extra in extras) and not any(
        each.use_rslora or each.rank_pattern or each.alpha_pattern
        for each in network.peft_config.values()
    )


def trainable_adapter(
    network: Any, aggregation: Aggregation
) -> tuple[nn.Module, int, float]:
    """Return a network in which only its adapter trains, with its rank and scale."""
    configs = list(getattr(network, "peft_config", {}).values())
    merged = any(getattr(part, "merged", False) for part in network.modules())
    if len(configs) != 1 or merged or aggregation != "factor":
        raise UnsupportedModelError(
            "network: must have one unmerged adapter, and aggregation='factor', to "
            f"train it further, got {len(configs)} and {aggregation!r}; pass "
            "network.merge_and_unload() to keep it in the frozen weights"
        )
    shared = {id(p): _frozen_parameter(p) for p in network.parameters()}
    adapted = copy.deepcopy(network, shared)
    for name, parameter in adapted.named_parameters():
        parameter.requires_grad_("lora_" in name or "modules_to_save" in name)
    return adapted, configs[0].r, configs[0].lora_alpha / configs[0].r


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
    head = unfreeze_and_merge_residuals(network).get_output_embeddings()
    for weight in head.parameters():
        weight.data = weight.data.clone()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(tie_word_embeddings|no longer tied)")
        configs = network.config, network.config.get_text_config()
        was_tied = any(getattr(each, "tie_word_embeddings", False) for each in configs)
        network = network.merge_and_unload()
    inputs, head = network.get_input_embeddings(), network.get_output_embeddings()
    is_tied = was_tied and head.weight.equal(inputs.weight)
    if is_tied:
        head.weight = inputs.weight
    for config in configs:
        config.tie_word_embeddings = is_tied
    return network
