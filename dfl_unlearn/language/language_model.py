"""A causal language model as a function of a flat vector.

Its inputs are text indices, as those of a GNN are node indices, so everything that
works on a ``FlatModel`` works on it. Its data term is the mean negative log-likelihood
of a text's answer.
"""

import copy
import json
from collections.abc import Collection, Mapping, Sequence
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
from dfl_unlearn._core.placement import Placement
from dfl_unlearn.data.batch import TensorBatch
from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.data.sample_checksums import of_texts
from dfl_unlearn.data.source_records import Index, Texts, id_text
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.language.adapter_support import (
    virtual_tokens_refusal,
    warn_of_unused_options,
)
from dfl_unlearn.language.adapters import (
    unfreeze_and_merge_residuals,
    with_adapter_merged,
)
from dfl_unlearn.language.generation import (
    generate_greedy,
    prompt_batches,
    warn_of_cut_answers,
)
from dfl_unlearn.language.input_rules import (
    encoded_or_refusal,
    encoder_with_rule,
    network_on_main_branch,
)
from dfl_unlearn.language.model_loading import DIFFERS_FROM_MAIN
from dfl_unlearn.language.text_loss import TextLossModule, vocabulary_size
from dfl_unlearn.language.text_records import QAPair, Text
from dfl_unlearn.language.texts import Encoded, Encoder
from dfl_unlearn.language.threats.request_screening import suspicious_words
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.held_data import Layout, ModelWithData, record_indices
from dfl_unlearn.models.modules.initialization import computing_device
from dfl_unlearn.models.modules.pretraining_assumptions import (
    Saw,
    base_model_assumption,
)
from dfl_unlearn.models.modules.rules import Rule
from dfl_unlearn.rng import RngTree

_GRADIENT_LOGITS = 2**27  # texts x tokens x vocabulary, in one pass with gradients
_CLEARED = QAPair(question="(erased)", answer="(erased)")


class LanguageModel(ModelWithData):
    """A causal language model on a set of texts, with all weights in the vector.

    Training and scoring split a batch by its tokens times the vocabulary size to save
    memory, but an unlearning method holds one whole batch.

    ``load_run`` refuses a changed prompt, and changed retained texts or images. Once a
    request is committed to the folder, the forgotten texts may be deleted and the rest
    reordered, and each peer keeps its remaining texts. Several texts can share an
    ``id``.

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
        encoded, refusal = encoded_or_refusal(encoder, self.texts)
        super().__init__(
            TextLossModule(_copy_without_dropout(network), encoded),
            _identity_loss,
            l2=0.0,
        )
        self.rules = _rules_of(encoder)
        self._refuse_on_use(refusal)
        self._examine(network)
        warn_of_unused_options(network)
        parts = [p.detach().reshape(-1).clone() for p in self._module.parameters()]
        self.start, self.saw = torch.cat(parts).cpu(), saw
        self._moved_buffers: dict[torch.device, dict[str, Tensor]] = {}
        self.condition = base_model_assumption(saw, type(self).__name__)
        self._constants = self.condition
        # By the limit, not by the texts: a forgotten one must not affect any rounding.
        per_text = encoder.longest * vocabulary_size(network)
        self.rows_at_a_time = max(1, _GRADIENT_LOGITS // per_text)

    def _examine(self, network: nn.Module) -> None:
        """Note where the user's network came from, and whether it is supported."""
        self._source = DIFFERS_FROM_MAIN.get(network)
        if not self.encoder._rule:
            self._refuse_on_use(virtual_tokens_refusal(network))

    def _refuse_on_use(self, refusal: Exception | None) -> None:
        """Postpone an error, since a stored run needs the model before it can open."""
        if refusal is not None:
            cast(TextLossModule, self._module).refusal = refusal

    def check_data(
        self, inputs: Tensor, num_classes: int, labels: Tensor | None = None
    ) -> None:
        """Also check that the texts and the adapter can be trained."""
        if (refusal := cast(TextLossModule, self._module).refusal) is not None:
            raise refusal
        super().check_data(inputs, num_classes, labels)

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
        """Return the SHA-256 of a fixed pair's tokens; None if a run stores none."""
        if self.encoder._is_manual:
            return None
        return sha256(json.dumps(self.encoder.pair(_CLEARED)).encode()).hexdigest()

    def with_rules(self, rules: Collection[Rule]) -> FlatModel:
        """Return the model of a stored run; see ``language.input_rules``."""
        model, encoder = self, self.encoder
        if "manual-inputs" in rules and not encoder._is_manual:
            model = self._with_encoder(encoder_with_rule(encoder, "manual-inputs"))
        elif "literal-inputs" in rules and not encoder._rule and self._is_not_literal():
            model = self._with_encoder(encoder_with_rule(encoder, "literal-inputs"))
        if "random-start" in rules:
            model = model._with_random_start()
        return FlatModel.with_rules(model, {*self.rules, *rules})

    def _is_not_literal(self) -> bool:
        """Return whether ``literal-inputs`` would give other prompts or weights."""
        is_refused = cast(TextLossModule, self._module).refusal is not None
        return is_refused or bool(self._source) or self.encoder._differs_from_literal

    def _with_encoder(self, encoder: Encoder) -> LanguageModel:
        """Return the model that follows the rule of this encoder."""
        if (network := self._literal_network()) is not None:
            return LanguageModel(network, encoder, self.texts, saw=self.saw)
        model = copy.copy(self)
        model.encoder, model.rules = encoder, self.rules | _rules_of(encoder)
        model._module = copy.copy(self._module)
        vars(model._module).pop("refusal", None)
        return model.on(self.texts)

    def _literal_network(self) -> nn.Module | None:
        """Return the network that ``literal-inputs`` loads, if it may differ."""
        if self._source is None:
            return None
        network = network_on_main_branch(self._source)
        device = next(self._module.parameters()).device
        return None if network is None else network.to(device)

    def _with_random_start(self) -> LanguageModel:
        """Return the model whose runs begin at ``init``."""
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
        with Placement.on(params.device).entered():
            losses = self._forward_with_params(self.named(params), batch, scoring=True)
        return cast(list[Tensor], losses)

    def on(self, texts: Sequence[Text]) -> LanguageModel:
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

    def without_forgotten(self, data: PeerData) -> LanguageModel:
        """Return the model without the forgotten texts that no other peer holds."""
        samples = record_indices(data.store)
        tests = record_indices(data.test)[data.forgotten_tests]
        rows = np.arange(len(self.texts))
        rows[np.setdiff1d(np.r_[samples, tests], samples[data.keep])] = -1
        return self.restored(rows, {})

    def restored(self, rows: Index, layout: Layout) -> LanguageModel:
        """Return the model on the texts ``rows``, with a placeholder for each -1."""
        if np.array_equal(rows, np.arange(len(self.texts))):
            return self
        return self.on([self.texts[k] if k >= 0 else _CLEARED for k in rows])

    def texts_of(self, rows: TensorBatch) -> list[Text]:
        """Return the texts that a batch of indices refers to."""
        return [self.texts[int(number)] for number in rows.inputs[:, 0]]

    def screening_notes(
        self, forget: TensorBatch, retain: TensorBatch
    ) -> tuple[str, ...]:
        """Return a note on each word that may have been planted in a forget set."""
        return tuple(
            f"the word {found.word!r} is in {100 * found.gone:.0f} % of the forget set "
            f"and in {100 * found.kept:.0f} % of the retain set, regardless of "
            "subject: such a request can suppress it for all users; see scope-aware"
            for found in suspicious_words(self.texts_of(forget), self.texts_of(retain))
        )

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
        dtype = next(iter(named.values())).dtype
        return logits.to(torch.promote_types(dtype, torch.float32))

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
        network, encoder = self.network(params), self.encoder
        like = params.new_empty(0).to(next(network.parameters()).device)
        answers = []
        with Placement.on(like.device).entered():
            for batch in prompt_batches(questions, encoder.asked, most_tokens):
                inputs = batch.inputs(like)
                answers += generate_greedy(
                    network, encoder.tokenizer, inputs, most_tokens
                )
        cut = [q for q, answer in zip(questions, answers, strict=True) if answer.cut]
        warn_of_cut_answers(encoder, cut, most_tokens)
        return [answer.text for answer in answers]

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
        chat template gives the encoder's prompt, with its system message.

        Raises:
            InvalidArgumentError: If the folder is not empty.
        """
        place = free_folder(folder)
        network = copy.deepcopy(self.network(params))
        if hasattr(network, "merge_and_unload"):
            network = with_adapter_merged(network)
        unfreeze_and_merge_residuals(network).save_pretrained(place)
        self.encoder.save(place)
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
        copied = TextLossModule(copy.deepcopy(reader.network, memo), reader.encoded)
        copied.refusal = reader.refusal
        return copied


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


def _rules_of(encoder: Encoder) -> frozenset[Rule]:
    return frozenset([encoder._rule] if encoder._rule else [])


def _identity_loss(outputs: Tensor, labels: Tensor) -> Tensor:
    return outputs


def free_folder(folder: str | Path) -> Path:
    """Return a folder's path; reject a folder that is not empty."""
    place = Path(folder)
    if place.exists() and (not place.is_dir() or folder_entries(place)):
        raise InvalidArgumentError(
            f"folder: must be empty or not exist, got {folder}; name another one, "
            "nothing is overwritten"
        )
    return place
