"""A language model whose vector holds only a LoRA adapter of peft.

The base model is frozen and shared.
"""

from collections.abc import Sequence
from functools import partial
from typing import get_args

import torch
from torch import Tensor, nn

from dfl_unlearn._core import validate
from dfl_unlearn.errors import DflUnlearnError
from dfl_unlearn.language.adapter_support import adapter_refusal, warn_of_frozen_adapter
from dfl_unlearn.language.adapters import (
    adapter_configs,
    has_only_plain_factors,
    has_own_initialization,
    has_trained_adapter,
    init_lora_a,
    layer_scales,
    prepare_for,
    trainable_adapter,
    trains_only_factors,
    with_new_adapter,
)
from dfl_unlearn.language.dependencies import check_installed
from dfl_unlearn.language.input_rules import encoder_with_rule
from dfl_unlearn.language.language_model import LanguageModel
from dfl_unlearn.language.lora_aggregation import Aggregation, mixed_adapters
from dfl_unlearn.language.text_records import Text
from dfl_unlearn.language.texts import Encoder
from dfl_unlearn.models.modules.pretraining_assumptions import Saw
from dfl_unlearn.rng import RngTree


class LoraModel(LanguageModel):
    """A language model whose vector is a LoRA adapter on frozen base weights.

    Hu et al. (2021), *LoRA*; the layers are peft's. Every adapted layer W becomes
    ``W + (alpha / rank) B A``. B starts at 0, so that a fresh adapter changes nothing.

    If the network has a LoRA adapter of peft, fresh or trained, the vector holds the
    parameters that require gradients: the factors of the active adapters, ``bias``,
    ``modules_to_save``, ``trainable_token_indices`` and whatever you have unfrozen. A
    frozen adapter is trained as with ``is_trainable=True``. Some adapters are
    restricted:

    * DoRA, AdaLoRA, MiCA and factors on embeddings need ``aggregation="factor"``.
    * ``target_parameters`` and convolutions need ``factor`` or ``freeze_a``.
    * Other variants of LoRA, and several active adapters, cannot use ``residual``.
    * ``lora_dropout``, and AdaLoRA's regularizer and rank budget, have no effect and
      cause a warning.
    * IA3, LoHa and other kinds stay frozen under a new adapter, with a warning;
      ``LanguageModel`` trains them.
    * aLoRA cannot be merged; save it with ``model.network(params).save_pretrained``.
    * Prompt tuning, prefix tuning and a merged or disabled adapter are refused.

    A refusal names the part. It comes when the model is first used, so that the model
    can still open a stored run.

    Attributes:
        rank: r of A ``(r, in)`` and B ``(out, r)``.
        scale: alpha / rank.
        aggregation: The method by which peers average adapters. ``factor``, the
            default, averages A and B separately, which is inexact. ``freeze_a`` is
            exact, but does not train A. ``product_svd`` and ``stack`` give the best
            approximation at the adapter's rank, for one decomposition per layer, peer
            and round. ``residual`` is exact, and keeps one full matrix per layer and
            peer.
    """

    keeps_start = False
    _has_special_parts = False  # other than plain factors A and B
    _with_trained_adapter: tuple[nn.Module, int, float | None] | None = None
    _with_fresh_adapter: tuple[nn.Module, int, float | None] | None = None

    def __init__(
        self,
        network: nn.Module,
        encoder: Encoder,
        texts: Sequence[Text] = (),
        *,
        rank: int = 8,
        alpha: float | None = None,
        aggregation: Aggregation = "factor",
        saw: Saw | None = None,
    ) -> None:
        """Add a LoRA adapter to a transformers model.

        Args:
            network: A causal language model of transformers; its weights are shared.
                If it has a LoRA adapter of peft, that one is trained, with its own
                rank, alpha and targets, and all else that peft trains, such as biases.
            encoder: An encoder with the model's tokenizer.
            texts: The texts that the input indices refer to.
            rank: The rank r.
            alpha: LoRA's alpha; None uses r, a scale of 1.
            aggregation: See ``language.lora_aggregation``. With ``freeze_a`` the vector
                has no A; with ``residual`` it adds a full-size matrix per layer.
            saw: See ``LanguageModel``. No unlearning changes the base weights.

        Raises:
            UnsupportedModelError: If the model has no known LoRA target module. An
                adapter that cannot be trained is refused when the model is first used.
            DependencyError: If peft is not installed.
        """
        validate.integer(rank=rank, at_least=1)
        validate.one_of(get_args(Aggregation), aggregation=aggregation)
        check_installed("peft")
        self.rank = rank
        self.scale = (rank if alpha is None else alpha) / rank
        has_lora = any(hasattr(x, "lora_A") for x in network.modules())
        is_literal, refusal = encoder._rule is not None, None
        if has_trained_adapter(network):
            self.keeps_start = True
            self._with_trained_adapter = network, rank, alpha
            adapted, refusal = self._adopt(network, aggregation, is_literal=is_literal)
        elif has_lora and not encoder._is_manual:
            self._with_fresh_adapter = network, rank, alpha
            adapted, refusal = self._adopt(network, aggregation, is_literal=is_literal)
        else:
            if not is_literal:
                warn_of_frozen_adapter(network)
            adapted = with_new_adapter(network, rank, alpha, aggregation)
        super().__init__(adapted, encoder, texts, saw=saw)
        self._refuse_on_use(refusal)
        self._examine(network)
        self._given_values = self.start if self._has_special_parts else None
        self.aggregation = aggregation
        if aggregation not in ("factor", "freeze_a"):
            scale: float | dict[str, float] = self.scale
            if not (is_literal or has_only_plain_factors(adapted)):
                scale = layer_scales(self._module)
            self.mix_block = partial(mixed_adapters, self.segments, aggregation, scale)

    def _adopt(
        self, network: nn.Module, aggregation: Aggregation, *, is_literal: bool
    ) -> tuple[nn.Module, DflUnlearnError | None]:
        """Return the user's adapter ready for training, and any reason to refuse it."""
        adapted = trainable_adapter(network, by_name=is_literal)
        for config in adapter_configs(network)[:1]:
            if hasattr(config, "lora_alpha"):
                self.rank, self.scale = config.r, config.lora_alpha / config.r
        is_fresh = self._with_fresh_adapter is not None
        refusal = None
        if not is_literal:
            refusal = adapter_refusal(adapted, aggregation)
            drawn_otherwise = is_fresh and has_own_initialization(network)
            is_ordinary = refusal is None and trains_only_factors(adapted)
            self._has_special_parts = drawn_otherwise or not is_ordinary
        if is_fresh:  # ``init`` draws plain factors
            is_plain = has_only_plain_factors(network)
            self.keeps_start = self._has_special_parts or not is_plain
        if refusal is None:
            prepare_for(aggregation, adapted, redraw=is_fresh)
        return adapted, refusal

    def _architecture(self) -> dict[str, object]:
        parts = super()._architecture()
        if getattr(self.mix_block, "func", None) is mixed_adapters:
            parts["mix_block"] = None
        return parts | {"adapter": (self.rank, self.scale, self.aggregation)}

    def uncounted_weights(self) -> list[Tensor]:
        """Add the frozen factors A of a fresh adapter."""
        fresh = self._with_trained_adapter is None
        buffers = self._module.named_buffers()
        drawn = [value for name, value in buffers if fresh and "lora_A" in name]
        return [*super().uncounted_weights(), *drawn]

    def _with_random_start(self) -> LanguageModel:
        """Return the model with a fresh adapter in place of a trained one."""
        if self._with_trained_adapter is None:
            return super()._with_random_start()
        network, rank, alpha = self._with_trained_adapter
        fresh = with_new_adapter(network, rank, alpha, "factor")
        encoder = encoder_with_rule(self.encoder, "manual-inputs")
        return self._rebuilt(encoder, fresh, rank, alpha)

    def _is_not_literal(self) -> bool:
        return self._has_special_parts or super()._is_not_literal()

    def _with_encoder(self, encoder: Encoder) -> LanguageModel:
        given = self._with_trained_adapter or self._with_fresh_adapter
        is_replaced = encoder._is_manual and self._with_fresh_adapter is not None
        differs = is_replaced or self._has_special_parts or self._source
        if given is None or not differs:
            return super()._with_encoder(encoder)
        network, rank, alpha = given
        return self._rebuilt(encoder, self._literal_network() or network, rank, alpha)

    def _rebuilt(
        self, encoder: Encoder, network: nn.Module, rank: int, alpha: float | None
    ) -> LoraModel:
        return LoraModel(
            network,
            encoder,
            self.texts,
            rank=rank,
            alpha=alpha,
            aggregation=self.aggregation,
            saw=self.saw,
        )

    def init(self, rng: RngTree) -> Tensor:
        """Return a fresh adapter: A is initialized as in peft, and B is 0.

        Other parts, such as biases, have the values that the network came with.
        """
        generator = rng.torch("init")
        flat = torch.zeros(self.size)
        if self._given_values is not None:
            flat.copy_(self._given_values)
        for name, part in self.named(flat).items():
            if "lora_A" in name:
                init_lora_a(part, generator)
            elif "lora_B" in name or "lora_embedding_A" in name:
                part.zero_()
        return flat
