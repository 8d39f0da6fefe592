"""What can be asked of an extractor, and what every kind of extractor gives."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from typing import Any, Literal, get_args

import torch
from torch import Tensor

from dfl_unlearn._base import validate
from dfl_unlearn.errors import DataError, InvalidArgumentError

Saw = Literal["older_data", "other_data", "these_data"]
Network = Callable[[Tensor], Tensor]
"""Takes stored rows ``(B, ...)`` and returns features ``(B, K)``."""

_OF_SOME = ("pixels", "mean", "std", "revision", "width", "scale", "seed", "saw")
_NO_RESULT = ("batch_size", "device", "cache", "progress")


@dataclass(frozen=True, kw_only=True)
class FeatureOptions:
    """The options of ``PeerData.with_features``, and ``[data.features]`` of a file.

    Attributes:
        use: The extractor's name or folder.
        pixels: Side of the square that images are resized to. None keeps the
            extractor's own size and crop, usually 224; time grows with the area.
        mean: Subtracted from each channel in [0, 1]; None is the extractor's own.
        std: What each channel is then divided by; None is the extractor's own.
        revision: Branch, tag or commit on the model hub; None is the newest.
        width: Number of ``random`` features; None is 512.
        scale: Distance over which ``random`` features change. None is the square root
            of the number of inputs, times a third of their bound where they have one.
        seed: Of ``random`` features; None is 0.
        saw: What the weights were trained on. ``older_data``: they were published
            before the peers' rows were made, which is checked, and claims are
            certified. ``other_data``: you state that they saw none of the rows, and
            claims are conditional, as they are with None. ``these_data``: claims are
            heuristic.
        centre: Whether the mean of public rows is subtracted. None does so where there
            are any: ``public``, else test rows that cannot be a peer's own.
        whiten: Number of principal directions of the public rows that are kept, each
            scaled to the same variance; None keeps the features.
        batch_size: Rows that a network takes at once; None is 8, on a GPU 128.
        device: Where it runs, e.g. ``cuda``.
        cache: Whether features are kept in, and read from, the user's cache folder.
        progress: Whether standard error shows how far a network has come.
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
    batch_size: int | None = None
    device: str = "cpu"
    cache: bool = True
    progress: bool = True

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.of_type(str, use=self.use, device=self.device)
        validate.of_type(bool, cache=self.cache, progress=self.progress)
        validate.one_of((None, *get_args(Saw)), saw=self.saw)
        validate.of_type(str, **self._given("revision"))
        validate.of_type(bool, **self._given("centre"))
        validate.integer(at_least=1, at_most=2048, **self._given("pixels"))
        validate.integer(at_least=1, at_most=4096, **self._given("batch_size"))
        validate.integer(at_least=1, **self._given("width", "whiten"))
        validate.integer(at_least=0, **self._given("seed"))
        validate.number(above=0, **self._given("scale"))
        validate.of_type((list, tuple), "one per channel", **self._given("mean", "std"))
        for value in self.mean or ():
            validate.number(mean=value)
        for value in self.std or ():
            validate.number(std=value, above=0)
        if self.whiten is not None and self.centre is False:
            raise InvalidArgumentError(
                f"whiten: must be None with centre=False, got {self.whiten}; whitening "
                "centres, so leave out one of the two"
            )

    @classmethod
    def of(cls, use: str, given: Mapping[str, Any]) -> "FeatureOptions":
        """Return the options of a call, refusing those that do not exist."""
        known = tuple(f.name for f in fields(cls) if f.name != "use")
        for name in given:
            validate.one_of(known, option=name)
        return cls(use=use, **given)

    def only(self, *allowed: str, of: str) -> None:
        """Refuse options that this kind of extractor would ignore."""
        for name, value in self._given(*_OF_SOME).items():
            if name not in allowed:
                raise InvalidArgumentError(
                    f"{name}: must be left out for {of}, got {validate.show(value)}; "
                    f"the options of this kind are {', '.join(allowed)}"
                )

    def recipe(self) -> dict[str, Any]:
        """Return what a run folder keeps to make the same features again."""
        names = (f.name for f in fields(self) if f.name not in _NO_RESULT)
        found = {
            name: list(value) if isinstance(value, tuple) else value
            for name, value in self._given(*names).items()
        }
        return found if self.cache else {**found, "cache": False}

    def torch_device(self) -> torch.device:
        """Return the device, once it is known to hold a number."""
        try:
            torch.zeros(1, device=self.device).item()
        except (RuntimeError, AssertionError, ImportError) as error:
            raise InvalidArgumentError(
                f"device: must be one that this machine has, got "
                f"{validate.show(self.device)}; use 'cpu'"
            ) from error
        return torch.device(self.device)

    def _given(self, *names: str) -> dict[str, Any]:
        return {n: getattr(self, n) for n in names if getattr(self, n) is not None}


@dataclass(frozen=True, kw_only=True)
class Extractor:
    """A fixed function from rows to features.

    Attributes:
        name: What certificates call it.
        load: Gives the function; it is not called where the cache has every row.
        key: Digest of weights and preprocessing; None keeps nothing in the cache.
        weights: SHA-256 of the file of its weights, where it has one.
        drawn: Whether it follows from public numbers alone, and so saw no data.
        again: Options that find this very extractor again; None where none can.
    """

    name: str
    load: Callable[[], Network]
    key: str | None = None
    weights: str | None = None
    drawn: bool = False
    again: FeatureOptions | None = None


def pooled(output: Any) -> Tensor:
    """Return one vector per row, ``(B, K)``, of whatever a network gives.

    Tokens ``(B, T, D)`` give the first one beside the mean of the others; maps
    ``(B, K, H, W)`` their mean. The pooler of transformers is not used, since many
    checkpoints have no weights for it and it would be drawn at random.
    """
    output = getattr(output, "last_hidden_state", output)
    if not isinstance(output, Tensor) or output.ndim not in (2, 3, 4):
        got = tuple(output.shape) if isinstance(output, Tensor) else type(output)
        raise DataError(
            "extractor: must return features of shape (B, K), tokens (B, T, D) or maps "
            f"(B, K, H, W), got {validate.show(got)}; flatten them to one such tensor"
        )
    if output.ndim == 3 and output.shape[1] > 1:
        return torch.cat([output[:, 0], output[:, 1:].mean(1)], dim=1)
    return output.mean((2, 3)) if output.ndim == 4 else output.flatten(1)


def check_alone(among: Tensor, alone: Tensor, row: int) -> None:
    """Refuse an extractor that would carry a forgotten row into the others."""
    if not torch.allclose(among, alone.to(among), rtol=1e-3, atol=1e-4):
        raise DataError(
            "extractor: must take each row's features from that row alone, got "
            f"others for row {row} alone than among others; freeze its statistics "
            "(e.g. batch norm) first, with module.eval()"
        )


def brief(error: BaseException) -> str:
    """Return the beginning of another library's message."""
    lines = str(error).strip().splitlines() or [""]
    return validate.clean(f"{type(error).__name__}: {lines[0][:160]}").rstrip(". :")
