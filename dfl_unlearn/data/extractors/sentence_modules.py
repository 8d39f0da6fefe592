"""The modules around a sentence encoder's transformer, as its ``modules.json`` lists.

The folder layout is that of sentence-transformers. Only its standard modules are built,
so that a folder can run no code; any other module is rejected.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from dfl_unlearn._core import validate
from dfl_unlearn.data.extractors.interface import Network
from dfl_unlearn.errors import DataError


def _weighted_mean(tokens: Tensor) -> Tensor:
    weights = torch.arange(1, len(tokens) + 1).to(tokens)
    return (tokens * weights[:, None]).sum(0) / weights.sum()


# Mode -> (suffix of its older key, function of the tokens), in order of concatenation.
_POOLINGS: dict[str, tuple[str, Network]] = {
    "cls": ("cls_token", lambda tokens: tokens[0]),
    "max": ("max_tokens", lambda tokens: tokens.amax(0)),
    "mean": ("mean_tokens", lambda tokens: tokens.mean(0)),
    "mean_sqrt_len_tokens": (
        "mean_sqrt_len_tokens",
        lambda tokens: tokens.sum(0) / len(tokens) ** 0.5,
    ),
    "weightedmean": ("weightedmean_tokens", _weighted_mean),
    "lasttoken": ("lasttoken", lambda tokens: tokens[-1]),
}
_AFTER_POOLING = ("Dense", "LayerNorm", "Normalize", "Dropout")


@dataclass(frozen=True, kw_only=True)
class SentenceModules:
    """What an encoder does before and after its transformer.

    Attributes:
        pooling: Modes whose results are concatenated.
        layers: Kind and folder of each module after the pooling.
        prompt: Text that precedes every document.
        lower_case: Whether documents are converted to lower case.
        width: Number of leading features to keep; None keeps all.
    """

    pooling: tuple[str, ...]
    layers: tuple[tuple[str, Path], ...] = ()
    prompt: str = ""
    lower_case: bool = False
    width: int | None = None

    @classmethod
    def basic(cls, folder: Path) -> SentenceModules:
        """Return the single pooling of ``own_processing=False``; stored runs use it."""
        told = read_json(folder / "1_Pooling" / "config.json", {})
        asked = [key for key, value in told.items() if value is True]
        asked.append(f"pooling_mode_{told.get('pooling_mode')}")
        for name in ("mean", "cls", "max", "lasttoken"):
            if any(key.startswith(f"pooling_mode_{name}") for key in asked):
                return cls(pooling=(name,))
        return cls(pooling=("mean",))

    @classmethod
    def read(cls, folder: Path) -> SentenceModules:
        """Return the modules that a folder's files describe."""
        pooling, layers = read_json(folder / "1_Pooling" / "config.json", {}), []
        for place, entry in enumerate(read_json(folder / "modules.json", [])):
            home, _, kind = entry["type"].rpartition(".")
            path = Path(entry["path"])
            allowed = [("Transformer",), ("Pooling",), _AFTER_POOLING][min(place, 2)]
            if kind not in allowed or home.split(".")[0] != "sentence_transformers":
                raise _unsupported("the module", entry["type"])
            if path.is_absolute() or ".." in path.parts:
                raise ValueError(f"the module folder {path} is outside the model's")
            if kind == "Pooling":
                pooling = json.loads((folder / path / "config.json").read_bytes())
            elif place:
                layers.append((kind, folder / path))
        told = read_json(folder / "config_sentence_transformers.json", {})
        prompt = (told.get("prompts") or {}).get(told.get("default_prompt_name")) or ""
        if prompt and not pooling.get("include_prompt", True):
            raise _unsupported("a pooling that leaves out the prompt", prompt)
        transformer = read_json(folder / "sentence_bert_config.json", {})
        return cls(
            pooling=_pooling_modes(pooling),
            layers=tuple(layer for layer in layers if layer[0] != "Dropout"),
            prompt=prompt,
            lower_case=bool(transformer.get("do_lower_case")),
            width=told.get("truncate_dim"),
        )

    def only_scales(self, other: SentenceModules) -> bool:
        """Return whether this equals ``other`` but for a final normalization."""
        scales = all(kind == "Normalize" for kind, _ in self.layers)
        return scales and vars(self) | {"layers": other.layers} == vars(other)

    def files(self, name: str) -> list[Path]:
        """Return the files of that name which the layers have."""
        return [path / name for _, path in self.layers if (path / name).is_file()]

    def prepare(self, text: str) -> str:
        """Return a document as the tokenizer receives it."""
        return (self.prompt + text).lower() if self.lower_case else self.prompt + text

    def load(self, device: torch.device) -> Network:
        """Return the map from one document's tokens ``(T, D)`` to its features."""
        layers = [_load_layer(kind, path, device) for kind, path in self.layers]

        def network(tokens: Tensor) -> Tensor:
            x = torch.cat([_POOLINGS[mode][1](tokens) for mode in self.pooling])
            for layer in layers:
                x = layer(x)
            return x[: self.width]

        return network


def read_json(path: Path, otherwise: Any) -> Any:
    """Return a JSON file's content, or ``otherwise`` if there is no such file."""
    return json.loads(path.read_text("utf-8")) if path.is_file() else otherwise


def _pooling_modes(told: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the modes of a pooling module's settings; the default is the mean."""
    keys = {f"pooling_mode_{key}": mode for mode, (key, _) in _POOLINGS.items()}
    asked = [key for key in told if key.startswith("pooling_mode_") and told[key]]
    older = [keys[key] for key in keys if key in asked]
    older += [key for key in asked if key not in keys]
    modes = told.get("pooling_mode") or older or "mean"
    found = (modes,) if isinstance(modes, str) else tuple(modes)
    if unknown := [mode for mode in found if mode not in _POOLINGS]:
        raise _unsupported("the pooling", unknown[0])
    return found


def _load_layer(kind: str, folder: Path, device: torch.device) -> Network:
    from safetensors.torch import load_file

    told = read_json(folder / "config.json", {})
    for key in ("module_input_name", "module_output_name"):
        if told.get(key) not in (None, "sentence_embedding"):
            raise _unsupported(f"a {kind} module for", told[key])
    if kind == "Normalize":
        return lambda x: F.normalize(x, dim=0)
    if not (folder / "model.safetensors").is_file():  # a pickle is not opened
        raise FileNotFoundError(f"{folder.name}/model.safetensors")
    stored = load_file(folder / "model.safetensors")
    weights = {name: x.to(device, torch.float32) for name, x in stored.items()}
    if kind == "LayerNorm":
        scale, shift = weights["norm.weight"], weights["norm.bias"]
        return lambda x: F.layer_norm(x, scale.shape, scale, shift)
    name = told.get("activation_function", "torch.nn.Tanh")
    made = getattr(nn, name.rpartition(".")[2], None)
    home = getattr(made, "__module__", "")
    known = made is nn.Identity or home == nn.Tanh.__module__
    if made is None or not known or made is nn.PReLU or not name.startswith("torch."):
        raise _unsupported("the activation", name)
    activation, matrix = made().eval(), weights["linear.weight"]
    bias = weights["linear.bias"] if told.get("bias", True) else None

    def dense(x: Tensor) -> Tensor:
        found: Tensor = activation(F.linear(x, matrix, bias))
        if not told.get("use_residual"):
            return found
        shortcut = weights.get("residual.weight")
        return found + (x if shortcut is None else F.linear(x, shortcut))

    return dense


def _unsupported(what: str, value: object) -> DataError:
    return DataError(
        "extractor: must consist of a transformer, a pooling and the standard modules "
        f"{', '.join(_AFTER_POOLING)}, got {what} {validate.safe_repr(value)}; load it "
        "with sentence-transformers and pass the SentenceTransformer as the extractor"
    )
