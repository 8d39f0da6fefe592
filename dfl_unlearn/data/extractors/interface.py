"""Feature extraction options and the interface shared by all extractors."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal, get_args

import torch
from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn._core.bfloat16 import Precision
from dfl_unlearn.errors import DataError, InvalidArgumentError

Saw = Literal["older_data", "other_data", "these_data"]
Network = Callable[[Tensor], Tensor]
"""Maps stored inputs ``(B, ...)`` to features ``(B, K)``."""

_OF_SOME = ("pixels", "mean", "std", "revision", "width", "scale", "seed", "saw")
_NO_RESULT = ("batch_size", "device", "cache", "progress")


@dataclass(frozen=True, kw_only=True)
class FeatureOptions:
    """Options of ``PeerData.with_features`` and of ``[data.features]`` in a file.

    Attributes:
        use: Name or folder of the extractor.
        pixels: Side length of the square that images are resized to. None uses the
            extractor's size and crop, usually 224. Run time grows with the area.
        mean: Per-channel mean subtracted from pixels in [0, 1]; None uses the
            extractor's.
        std: Per-channel divisor applied afterwards; None uses the extractor's.
        revision: Branch, tag or commit on the model hub; None is the latest.
        own_processing: True runs a pretrained model's own image processor, or the
            modules of a sentence encoder. False only resizes, crops and normalizes
            images, and pools tokens in one of four ways. None is False where that gives
            the same result up to rounding and the features' norm, and otherwise True.
        width: Number of random features; None is 512, or 2,304 for ``random-conv``,
            which rounds it down to a multiple of 18.
        scale: Length scale of ``random`` features. None is a third of the public bound
            on the input norm, or without one the square root of the input dimension.
        seed: Seed of ``random`` and ``random-conv``; None is 0.
        saw: The data that the weights were trained on. ``older_data``: the weights were
            published before the peers' samples were created; this is checked, and
            guarantees are certified. ``other_data``: you state that none of the samples
            were used; guarantees are conditional, as with None. ``these_data``:
            guarantees are heuristic.
        centre: Whether to subtract the mean of public samples. None does so if there
            are any: ``public``, or else test samples that cannot belong to a peer.
        whiten: Number of principal components of the public samples to keep, each
            scaled to the same variance; None disables whitening.
        precision: ``bfloat16`` runs the extractor's matrix products and convolutions
            in that type, which is faster on processors with bfloat16 instructions.
            Features are scaled in float64 either way, so guarantees are unaffected.
            Random extractors, float64 modules and functions without products in PyTorch
            reject it. Like an explicit ``batch_size``, it changes rounding, and so
            enters the cache key and the manifest.
        batch_size: Samples per forward pass; None is 8, or 128 on a GPU.
        device: Device that runs the extractor, e.g. ``cuda``. A run folder recomputes
            missing features on the CPU, and accepts the rounding differences of another
            device or batch size. In bfloat16 those can be too large, so extract the
            features on the GPU with ``cache=True`` before you open such a run.
        cache: Whether to write features to the user's cache folder, where unlearning
            does not reach them. None does so only for the built-in public datasets.
            False does not read that folder either.
        progress: Whether to show progress on standard error.

    Example:
        >>> from dfl_unlearn import FeatureOptions
        >>> FeatureOptions(use="random", width=64).recipe()
        {'use': 'random', 'width': 64}
    """

    use: str
    pixels: int | None = None
    mean: tuple[float, ...] | None = None
    std: tuple[float, ...] | None = None
    revision: str | None = None
    width: int | None = None
    scale: float | None = None
    seed: int | None = None
    saw: Saw | None = None
    centre: bool | None = None
    whiten: int | None = None
    precision: Precision = "full"
    batch_size: int | None = None
    device: str = "cpu"
    cache: bool | None = None
    progress: bool = True
    own_processing: bool | None = None

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.of_type(str, use=self.use, device=self.device)
        validate.of_type(
            bool, progress=self.progress, **self._specified_options("cache")
        )
        validate.one_of((None, *get_args(Saw)), saw=self.saw)
        validate.one_of(get_args(Precision), precision=self.precision)
        validate.of_type(str, **self._specified_options("revision"))
        validate.of_type(bool, **self._specified_options("centre", "own_processing"))
        validate.integer(at_least=1, at_most=2048, **self._specified_options("pixels"))
        validate.integer(
            at_least=1, at_most=4096, **self._specified_options("batch_size")
        )
        validate.integer(at_least=1, **self._specified_options("width", "whiten"))
        validate.integer(at_least=0, **self._specified_options("seed"))
        validate.number(above=0, **self._specified_options("scale"))
        validate.of_type(
            (list, tuple), "one per channel", **self._specified_options("mean", "std")
        )
        for value in self.mean or ():
            validate.number(mean=value)
        for value in self.std or ():
            validate.number(std=value, above=0)
        if self.whiten is not None and self.centre is False:
            raise InvalidArgumentError(
                f"whiten: must be None with centre=False, got {self.whiten}; "
                "whitening requires centring, so omit one of the two"
            )

    @classmethod
    def of(cls, use: str, given: Mapping[str, Any]) -> FeatureOptions:
        """Build options from keyword arguments, rejecting unknown names."""
        known = tuple(f.name for f in fields(cls) if f.name != "use")
        for name in given:
            validate.one_of(known, option=name)
        return cls(use=use, **given)

    def only(self, *allowed: str, of: str) -> None:
        """Reject options that this kind of extractor would ignore."""
        for name, value in self._specified_options(*_OF_SOME).items():
            if name not in allowed:
                raise InvalidArgumentError(
                    f"{name}: must be omitted for {of}, got "
                    f"{validate.safe_repr(value)}; the supported options are "
                    f"{', '.join(allowed)}"
                )

    def recipe(self) -> dict[str, Any]:
        """Return the options that a run folder stores to recompute the features."""
        omitted = (*_NO_RESULT, "precision")
        names = (f.name for f in fields(self) if f.name not in omitted)
        found = {
            name: list(value) if isinstance(value, tuple) else value
            for name, value in self._specified_options(*names).items()
        } | self.rounding()
        return {**found, "cache": False} if self.cache is False else found

    def rounding(self) -> dict[str, Any]:
        """Return the options that determine bfloat16 rounding; none without it."""
        if self.precision == "full":
            return {}
        return self._specified_options("precision", "batch_size")

    def torch_device(self) -> torch.device:
        """Return the device after checking that it is usable."""
        try:
            torch.zeros(1, device=self.device).item()
        except (RuntimeError, AssertionError, ImportError) as error:
            raise InvalidArgumentError(
                f"device: must be one that this machine has, got "
                f"{validate.safe_repr(self.device)}; use 'cpu'"
            ) from error
        return torch.device(self.device)

    def _specified_options(self, *names: str) -> dict[str, Any]:
        return {n: getattr(self, n) for n in names if getattr(self, n) is not None}


@dataclass(frozen=True, kw_only=True)
class Extractor:
    """A frozen function from samples to features.

    Attributes:
        name: Name used in certificates.
        load: Returns the function; not called if all samples are cached.
        key: Hash of the weights and preprocessing; None disables caching.
        weights: SHA-256 of the weights file, if there is one.
        drawn: Whether it is built from public values alone, without training data.
        again: Options that reload exactly this extractor, or None if there are none.
        own_processing: The resolved option of that name.
    """

    name: str
    load: Callable[[], Network]
    key: str | None = None
    weights: str | None = None
    drawn: bool = False
    again: FeatureOptions | None = None
    own_processing: bool = False


def pool_features(output: Any) -> Tensor:
    """Pool a model's output into one vector per sample, shape ``(B, K)``.

    Tokens ``(B, T, D)`` give the first token concatenated with the mean of the others.
    Feature maps ``(B, K, H, W)`` give their spatial mean. The pooler of transformers is
    not used, because many checkpoints have no weights for it and it would be
    initialised randomly.
    """
    output = getattr(output, "last_hidden_state", output)
    if not isinstance(output, Tensor) or output.ndim not in (2, 3, 4):
        got = tuple(output.shape) if isinstance(output, Tensor) else type(output)
        raise DataError(
            "extractor: must return features of shape (B, K), tokens (B, T, D) or "
            f"maps (B, K, H, W), got {validate.safe_repr(got)}; flatten them to one "
            "such tensor"
        )
    if output.ndim == 3 and output.shape[1] > 1:
        return torch.cat([output[:, 0], output[:, 1:].mean(1)], dim=1)
    return output.mean((2, 3)) if output.ndim == 4 else output.flatten(1)


def check_batch_independence(among: Tensor, alone: Tensor, row: int) -> None:
    """Reject an extractor that would leak a forgotten sample into other features."""
    if not torch.allclose(among, alone.to(among), rtol=1e-3, atol=1e-4):
        raise DataError(
            "extractor: must compute each sample's features from that sample alone, "
            f"got different features for sample {row} alone and in a batch; freeze "
            "its statistics (e.g. batch norm) first, with module.eval()"
        )


def summarize_error(error: BaseException) -> str:
    """Return the type and the start of the message of a third-party exception."""
    lines = str(error).strip().splitlines() or [""]
    return validate.strip_control_chars(
        f"{type(error).__name__}: {lines[0][:160]}"
    ).rstrip(". :")
