"""Causal language models as functions of a flat vector: all weights or an adapter.

The inputs of a language model are text indices, as those of a GNN are node indices, so
everything that works on a ``FlatModel`` works on it. Its data term is the mean negative
log-likelihood of a text's answer. With a LoRA adapter (by peft) the vector holds only
the adapter's parameters; the base model is frozen and shared.
"""

import copy
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, cast, get_args

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.func import functional_call

from dfl_unlearn._core import validate
from dfl_unlearn._core.files.filesystem import folder_entries
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.sample_checksums import of_texts
from dfl_unlearn.data.source_records import Index, Texts, id_text
from dfl_unlearn.engine.device import deterministic_device
from dfl_unlearn.errors import (
    InvalidArgumentError,
)
from dfl_unlearn.language.adapters import (
    has_only_plain_factors,
    has_trained_adapter,
    init_lora_a,
    prepared_for,
    trainable_adapter,
    unfreeze_and_merge_residuals,
    with_adapter_merged,
    with_new_adapter,
)
from dfl_unlearn.language.dependencies import absent, check_installed
from dfl_unlearn.language.generation import (
    Continuation,
    generate_greedy,
    prompt_batches,
    warn_of_cut_answers,
)
from dfl_unlearn.language.lora_aggregation import Aggregation, mixed_adapters
from dfl_unlearn.language.model_loading import (
    ModelSpec,
    load_network,
    load_with,
    origin,
)
from dfl_unlearn.language.text_loss import (
    TextLossModule,
    sequence_log_likelihood,
    token_log_likelihood,
    vocabulary_size,
)
from dfl_unlearn.language.texts import Encoded, Encoder, QAPair, Text
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.held_data import Layout, ModelWithData, record_indices
from dfl_unlearn.models.modules.initialization import computing_device
from dfl_unlearn.models.modules.pretraining_assumptions import (
    Saw,
    base_model_assumption,
)
from dfl_unlearn.rng import RngTree

__all__ = [
    "LanguageModel",
    "LoraModel",
    "ModelSpec",
    "absent",
    "free_folder",
    "load_network",
    "load_with",
    "origin",
    "peers_of",
    "sequence_log_likelihood",
    "token_log_likelihood",
]

_GRADIENT_LOGITS = 2**27  # texts x tokens x vocabulary, in one pass with gradients
_COUNTED_BY_SHARES = (
    "the numbers count the peers' texts, joined in the order of their shares, and not "
    "the lines of a file; give each text an id, as in QAPair(id=...)"
)
_CLEARED = QAPair(question="(erased)", answer="(erased)")


class LanguageModel(ModelWithData):
    """A causal language model on a set of texts, with all weights in the vector.

    Attributes:
        texts: The texts that the input indices refer to.
        encoder: Tokenizes the texts.
        start: The pretrained parameters, shape ``(P,)``, on the CPU. Runs begin here.
    """

    reads_texts = True
    accumulates = True
    keeps_start = True
    can_grow = True
    contents = "texts"
    name_in_sweeps = "TextLossModule"
    editing = "you can delete or overwrite the forgotten texts and their images"

    def __init__(
        self,
        network: nn.Module,
        encoder: Encoder,
        texts: Sequence[Text] = (),
        *,
        saw: Saw | None = None,
    ) -> None:
        """Wrap a transformers model.

        Args:
            network: A causal language model of transformers. Trainable weights are
                copied, frozen ones are shared. If it is on a GPU, methods, metrics and
                generation compute there.
            encoder: An encoder with the model's tokenizer.
            texts: The texts that the input indices refer to.
            saw: The data that produced the network and the tokenizer: ``no_data``,
                ``other_data`` than the peers' texts, or ``these_data``. Certificates
                are conditional with None or ``other_data``, and heuristic with
                ``these_data``. This statement is not verified.
        """
        if saw is not None:
            validate.one_of(get_args(Saw), saw=saw)
        self.texts = tuple(texts)
        self.encoder = encoder
        encoded = encoder.encode(self.texts) if self.texts else None
        super().__init__(
            TextLossModule(_copy_without_dropout(network), encoded),
            _identity_loss,
            l2=0.0,
        )
        parts = [p.detach().reshape(-1).clone() for p in self._module.parameters()]
        self.start, self.saw = torch.cat(parts).cpu(), saw
        self._moved_buffers: dict[torch.device, dict[str, Tensor]] = {}
        self.condition = base_model_assumption(saw, type(self).__name__)
        self._constants = self.condition
        # By the limit, not by the texts: a forgotten one must not affect any rounding.
        per_text = encoder.longest * vocabulary_size(network)
        self.rows_at_a_time = max(1, _GRADIENT_LOGITS // per_text)

    def _architecture(self) -> dict[str, object]:
        reader = cast(TextLossModule, self._module)
        return {
            "network": reader.network,
            "encoder": self.encoder,
            "texts": self.texts,
            "tokens": None if reader.encoded is None else reader.encoded.ids,
            "start": self.start if self.keeps_start else None,
            "custom loss": None,
        }

    def init(self, rng: RngTree) -> Tensor:
        """Sample initial parameters: matrices from N(0, 0.02^2), scales 1, biases 0."""
        generator = rng.torch("init")
        flat = torch.zeros(self.size)
        for name, part in self.named(flat).items():
            if part.ndim > 1:
                part.normal_(0, 0.02, generator=generator)
            elif name.endswith("weight"):
                part.fill_(1)
        return flat

    def starting_from(
        self, start: Tensor | None, *, saw: Saw | None = None
    ) -> FlatModel:
        """Return the model with other initial parameters; None draws them."""
        model = super().starting_from(start, saw=saw)
        model.keeps_start = start is not None
        return model

    def prompt_digest(self) -> str | None:
        """Return the SHA-256 of a fixed pair's tokens; None for inputs of 0.5.0."""
        if self.encoder.by_hand:
            return None
        return sha256(json.dumps(self.encoder.pair(_CLEARED)).encode()).hexdigest()

    def with_inputs_of_0_5(self) -> "LanguageModel":
        """Return the model with the inputs that versions up to 0.5.0 gave it."""
        if self.encoder.by_hand:
            return self
        model = copy.copy(self)
        model.encoder = replace(
            self.encoder, chat=bool(self.encoder.chat), by_hand=True
        )
        return model.on(self.texts)

    def without_stored_start(self) -> FlatModel:
        """Return the model whose runs begin at ``init``, as all did up to 0.4.0."""
        if not self.keeps_start:
            return self
        model = copy.copy(self)
        model.keeps_start = False
        return model

    @torch.no_grad()
    def predict_all(self, params: Tensor, inputs: Tensor) -> Tensor:
        """Return every peer's loss of each text, shape ``(N, B)``."""
        return torch.stack([self.predict(row, inputs) for row in params])

    @torch.no_grad()
    def answer_losses(self, params: Tensor, batch: Encoded) -> list[Tensor]:
        """Return the negative log-likelihood of each answer token, per text."""
        params = self.placed(params)
        with deterministic_device(params.device):
            losses = self._forward_with_params(self.named(params), batch, scoring=True)
        return cast(list[Tensor], losses)

    def on(self, texts: Sequence[Text]) -> "LanguageModel":
        """Return the same model on other texts; frozen weights are shared."""
        found = copy.copy(self)
        found.texts = tuple(texts)
        found._module = copy.copy(self._module)
        encoded = self.encoder.encode(found.texts) if found.texts else None
        cast(TextLossModule, found._module).encoded = encoded
        return found

    def indices(self, chosen: Any) -> NDArray[np.int64]:
        """Return the indices of texts, given as such or by a boolean mask of all."""
        given = np.asarray(chosen)
        if given.dtype == object:
            given = np.array(list(chosen))
        if given.dtype != np.bool_:
            return given.astype(np.int64)
        if given.shape != (len(self.texts),):
            raise InvalidArgumentError(
                f"texts: must be indices or a mask of all {len(self.texts)} texts, got "
                f"a mask of shape {given.shape}; pass the indices"
            )
        return np.flatnonzero(given)

    def rows(self, numbers: NDArray[np.integer[Any]] | Sequence[int]) -> TensorBatch:
        """Return texts as a batch of samples: their indices, with label 0."""
        index = torch.as_tensor(self.indices(numbers), dtype=torch.float32)
        return TensorBatch(index[:, None], torch.zeros(len(index)))

    @property
    def record_ids(self) -> Texts | None:
        """The ids of the texts."""
        ids = [id_text(text.id) or "" for text in self.texts]
        return np.array(ids, dtype=object) if any(ids) else None

    @property
    def present(self) -> NDArray[np.bool_]:
        """Mask of the texts that have not been cleared."""
        return np.array([text != _CLEARED for text in self.texts], np.bool_)

    def all_records(self) -> TensorBatch:
        """Return all texts as a batch of samples."""
        return self.rows(range(len(self.texts)))

    def record_checksums(self) -> Index:
        """Return a checksum of each text with its id and its image."""
        return of_texts(json.dumps([id_text(x.id), x.contents()]) for x in self.texts)

    def contents_digest(self) -> str:
        """Return the SHA-256 of the texts and images."""
        contents = [text.contents() for text in self.texts]
        return sha256(json.dumps(contents).encode()).hexdigest()

    def without_forgotten(self, data: PeerData) -> "LanguageModel":
        """Return the model without the forgotten texts that no other peer holds."""
        samples = record_indices(data.store)
        tests = record_indices(data.test)[data.forgotten_tests]
        rows = np.arange(len(self.texts))
        rows[np.setdiff1d(np.r_[samples, tests], samples[data.keep])] = -1
        return self.restored(rows, {})

    def restored(self, rows: Index, layout: Layout) -> "LanguageModel":
        """Return the model on the texts ``rows``, with a placeholder for each -1."""
        if np.array_equal(rows, np.arange(len(self.texts))):
            return self
        return self.on([self.texts[k] if k >= 0 else _CLEARED for k in rows])

    def texts_of(self, rows: TensorBatch) -> list[Text]:
        """Return the texts that a batch of indices refers to."""
        return [self.texts[int(number)] for number in rows.inputs[:, 0]]

    def leaves(self, params: Tensor) -> tuple[Tensor, dict[str, Tensor]]:
        """Return a flat trainable copy for an optimizer, and its named leaf views."""
        flat = params.detach().clone().requires_grad_()
        parts = self.named(flat.detach()).items()
        return flat, {name: part.detach().requires_grad_() for name, part in parts}

    def placed(self, params: Tensor) -> Tensor:
        """Return the parameters on their own GPU, or else on the network's device."""
        return params.to(computing_device(self._module, params))

    def logits(self, named: Mapping[str, Tensor], batch: Encoded) -> Tensor:
        """Return the next-token logits ``(B, T - 1, V)``, in at least float32.

        Position t predicts token t + 1. ``named`` comes from ``FlatModel.named``.
        """
        outputs = self._forward_with_params(named, batch)
        logits: Tensor = outputs.logits[:, :-1]
        return logits.to(torch.promote_types(_parameter_dtype(named), torch.float32))

    def hidden(self, named: Mapping[str, Tensor], batch: Encoded, layer: int) -> Tensor:
        """Return the hidden states after a layer (from 0), shape ``(B, T, d)``."""
        outputs = self._forward_with_params(named, batch, output_hidden_states=True)
        return cast(Tensor, outputs.hidden_states[layer + 1])

    @torch.no_grad()
    def generate(
        self,
        params: Tensor,
        questions: Sequence[str | QAPair],
        *,
        most_tokens: int = 24,
    ) -> list[str]:
        """Return the greedy answer to each question, at most ``most_tokens`` tokens.

        Questions are strings without the prompt template, or pairs whose answer is
        ignored; either all or none have an image. A cut answer gives a warning, unless
        it is longer than its pair's.
        """
        encoder = self.encoder
        answers = self._continue(params, questions, encoder.asked, most_tokens)
        cut = [q for q, answer in zip(questions, answers, strict=True) if answer.cut]
        warn_of_cut_answers(encoder, cut, most_tokens)
        return [answer.text for answer in answers]

    @torch.no_grad()
    def complete(
        self, params: Tensor, beginnings: Sequence[str], *, most_tokens: int = 128
    ) -> list[str]:
        """Return each prefix's greedy continuation, at most ``most_tokens`` tokens."""
        encoder = self.encoder
        tokens = [encoder.start + encoder.tokens(text) for text in beginnings]
        continuations = self._continue(params, tokens, encoder.waiting, most_tokens)
        return [continuation.text for continuation in continuations]

    def _continue(
        self,
        params: Tensor,
        prompts: Sequence[Any],
        encode: Callable[[Sequence[Any]], Encoded],
        most_tokens: int,
    ) -> list[Continuation]:
        """Return the greedy continuations of prompts, which ``encode`` batches."""
        network, tokenizer = self.network(params), self.encoder.tokenizer
        like = params.new_empty(0).to(next(network.parameters()).device)
        continuations = []
        with deterministic_device(like.device):
            for batch in prompt_batches(prompts, encode, most_tokens):
                inputs = batch.inputs(like)
                continuations += generate_greedy(
                    network, tokenizer, inputs, most_tokens
                )
        return continuations

    def backbone_digest(self) -> str:
        """Return the SHA-256 of the frozen weights and buffers."""
        digest = sha256()
        for name, value in sorted(self._buffers.items()):
            digest.update(name.encode())
            digest.update(value.cpu().reshape(-1).view(torch.uint8).numpy().tobytes())
        return digest.hexdigest()

    def save(self, params: Tensor, folder: str | Path) -> Path:
        """Return ``folder`` after saving the model and its tokenizer there.

        It is created if needed and has the format of transformers, which
        ``load_network`` reads. A vision-language model's processor is saved too. The
        tokenizer's chat template gives the encoder's prompt, with its system message.

        Raises:
            InvalidArgumentError: If the folder is not empty.
        """
        place = free_folder(folder)
        network = copy.deepcopy(self.network(params))
        if hasattr(network, "merge_and_unload"):
            network = with_adapter_merged(network)
        unfreeze_and_merge_residuals(network).save_pretrained(place)
        if (processor := getattr(self.encoder, "processor", None)) is not None:
            processor.save_pretrained(place)
        tokenizer = self.encoder.tokenizer
        if type(self.encoder) is Encoder:
            tokenizer = copy.deepcopy(tokenizer)
            tokenizer.chat_template = self.encoder.as_chat_template()
        tokenizer.save_pretrained(place)
        return place

    def _forward_with_params(
        self, named: Mapping[str, Tensor], batch: Encoded, **more: Any
    ) -> Any:
        like = next(iter(named.values()))
        constants = {
            name: value.to(like) if value.is_floating_point() else value.to(like.device)
            for name, value in self._buffers_for(like.device).items()
        }
        given = {"batch": batch, **more}
        return functional_call(self._module, {**named, **constants}, (None,), given)

    def _buffers_for(self, device: torch.device) -> Mapping[str, Tensor]:
        """Return the frozen weights; they are copied to a GPU only once."""
        if device.type == "cpu":
            return self._buffers
        if device not in self._moved_buffers:
            moved = {name: value.to(device) for name, value in self._buffers.items()}
            self._moved_buffers[device] = moved
        return self._moved_buffers[device]

    def network(self, params: Tensor) -> Any:
        """Return the underlying transformers model, loaded with these parameters.

        The next call overwrites the parameters of the same object. Anything that shares
        its weights, such as a ``LoraModel`` built from it, keeps the current ones.
        """
        self._check_params(params)
        with torch.no_grad():
            for name, parameter in self._module.named_parameters():
                # Rebind, not copy: copying would change every model that shares them.
                parameter.data = self.segments[name].view(params).to(parameter)
        return cast(TextLossModule, self._module).network

    def _copy_module(self, memo: dict[int, Any]) -> nn.Module:
        """Deep-copy the module, which a copied loss module would otherwise share."""
        reader = cast(TextLossModule, self._module)
        return TextLossModule(copy.deepcopy(reader.network, memo), reader.encoded)


class LoraModel(LanguageModel):
    """A language model whose vector is a LoRA adapter on frozen base weights.

    Hu et al. (2021), *LoRA*; the layers are peft's. Every adapted layer W becomes
    ``W + (alpha / rank) B A``. B starts at 0, so that a fresh adapter changes nothing.

    Attributes:
        rank: r of A ``(r, in)`` and B ``(out, r)``.
        scale: alpha / rank.
        aggregation: The method by which peers average adapters.
    """

    keeps_start = False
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
                rank, alpha and targets.
            encoder: An encoder with the model's tokenizer.
            texts: The texts that the input indices refer to.
            rank: The rank r.
            alpha: LoRA's alpha; None uses r, a scale of 1.
            aggregation: See ``language.lora_aggregation``. With ``freeze_a`` the vector
                has no A; with ``residual`` it adds a full-size matrix per layer.
            saw: See ``LanguageModel``. No unlearning changes the base weights.

        Raises:
            UnsupportedModelError: If the model has no known LoRA target module, or an
                adapter that cannot be trained further.
            DependencyError: If peft is not installed.
        """
        validate.integer(rank=rank, at_least=1)
        validate.one_of(get_args(Aggregation), aggregation=aggregation)
        check_installed("peft")
        self.rank = rank
        self.scale = (rank if alpha is None else alpha) / rank
        if has_trained_adapter(network):
            adapted, self.rank, self.scale = trainable_adapter(network, aggregation)
            self.keeps_start = True
            self._with_trained_adapter = network, rank, alpha
        elif (
            any(hasattr(x, "lora_A") for x in network.modules()) and not encoder.by_hand
        ):
            self.keeps_start = not has_only_plain_factors(network)  # else init draws it
            needed = aggregation if self.keeps_start else "factor"
            adapted, self.rank, self.scale = trainable_adapter(network, needed)
            adapted = prepared_for(aggregation, adapted)
            self._with_fresh_adapter = network, rank, alpha
        else:
            adapted = with_new_adapter(network, rank, alpha, aggregation)
        super().__init__(adapted, encoder, texts, saw=saw)
        self.aggregation = aggregation
        if aggregation not in ("factor", "freeze_a"):
            self.mix_block = partial(
                mixed_adapters, self.segments, aggregation, self.scale
            )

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

    def without_stored_start(self) -> FlatModel:
        """Return the model with a fresh adapter, which replaced any up to 0.4.0."""
        if self._with_trained_adapter is None:
            return super().without_stored_start()
        network, rank, alpha = self._with_trained_adapter
        fresh = with_new_adapter(network, rank, alpha, "factor")
        model = self._replacing_adapter(fresh, rank, alpha)
        return model if self.accumulates else model.with_whole_batches()

    def with_inputs_of_0_5(self) -> LanguageModel:
        """Also replace a fresh adapter of the user's, as those versions did."""
        if self._with_fresh_adapter is None:
            return super().with_inputs_of_0_5()
        return self._replacing_adapter(*self._with_fresh_adapter)

    def _replacing_adapter(
        self, network: nn.Module, rank: int, alpha: float | None
    ) -> "LoraModel":
        encoder = super().with_inputs_of_0_5().encoder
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
        """Return a fresh adapter: A is initialized as in peft, B is 0."""
        generator = rng.torch("init")
        flat = torch.zeros(self.size)
        for name, part in self.named(flat).items():
            if "lora_A" in name:
                init_lora_a(part, generator)
        return flat


def _copy_without_dropout(network: nn.Module) -> nn.Module:
    """Return a copy without dropout, with its frozen parameters as buffers.

    A ``FlatModel`` shares buffers instead of copying them.
    """
    shared = {id(p): p for p in network.parameters() if not p.requires_grad}
    found = copy.deepcopy(network, shared).eval()
    for part in list(found.modules()):
        for name, child in list(part.named_children()):
            if isinstance(child, nn.Dropout):
                setattr(part, name, nn.Identity())
        for name, parameter in list(part.named_parameters(recurse=False)):
            if not parameter.requires_grad:
                delattr(part, name)
                part.register_buffer(name, parameter.detach())
    return found


def _identity_loss(outputs: Tensor, labels: Tensor) -> Tensor:
    return outputs


def _parameter_dtype(named: Mapping[str, Tensor]) -> torch.dtype:
    return next(iter(named.values())).dtype


def free_folder(folder: str | Path) -> Path:
    """Return a folder's path; reject a folder that is not empty."""
    place = Path(folder)
    if place.exists() and (not place.is_dir() or folder_entries(place)):
        raise InvalidArgumentError(
            f"folder: must be empty or not exist, got {folder}; name another one, "
            "nothing is overwritten"
        )
    return place


def peers_of(model: LanguageModel, shares: Sequence[Sequence[int]]) -> PeerData:
    """Return the ``PeerData`` of texts partitioned among peers, for ``simulate``.

    ``shares`` holds the indices of each peer's texts in ``model``. Each text is one
    sample. The test set is the texts that no peer has. If there are none, training
    curves use all texts, and outcomes have no test scores or membership attacks.

    Example:
        >>> from dfl_unlearn.language.tiny import TinySpec, authors, untrained
        >>> model = untrained(authors(2), TinySpec(width=32, layers=1))
        >>> peers_of(model, [range(4), range(4, 8)]).sizes.tolist()
        [4, 4]
    """
    trained = {int(index) for share in shares for index in model.indices(share)}
    every = range(len(model.texts))
    test = model.rows([k for k in every if k not in trained] or every)
    rows = [model.rows(share) for share in shares]
    data = PeerData.from_tensors(
        [(each.inputs, each.labels) for each in rows], test=(test.inputs, test.labels)
    )
    records = replace(data.source_records, caveat=_COUNTED_BY_SHARES)
    return model.identified(replace(data, records=records))
