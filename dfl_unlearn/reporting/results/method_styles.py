"""The colour and marker of each method, shared by all figures and reports.

Colour and shape identify the method. The fill shows its guarantee: solid if exact or
certified, pale if conditional, and hollow without one.
"""

import colorsys
import re
import warnings
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from itertools import chain, count, cycle
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn.accounting.guarantee_statement import GuaranteeStatement
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.training_scores import TRAINING
from dfl_unlearn.unlearning.summary.printed_names import with_method_names

RETRAINED = "#22272e"
"""The colour of retraining; reports replace it with the theme's text colour."""
_SETTINGS = re.compile(r" (\S+=.*|\(\d+\))$")


@dataclass(frozen=True)
class MethodStyle:
    """A colour, and a shape as a plotly symbol turned clockwise by ``angle``."""

    colour: str
    symbol: str
    angle: int = 0


# The colours of Okabe and Ito, continued by farthest-point sampling in Oklab among
# colours that are visible on both white and black.
_BUILT_IN = {
    "retrain": MethodStyle(RETRAINED, "square"),
    "newton-fisher": MethodStyle("#0072b2", "circle"),
    "rr-du": MethodStyle("#e69f00", "triangle-up"),
    "fine-tune": MethodStyle("#009e73", "diamond"),
    "one-shot-newton": MethodStyle("#56b4e9", "pentagon"),
    "noisy-fine-tune": MethodStyle("#cc79a7", "triangle-left"),
    "negation": MethodStyle("#d55e00", "triangle-down"),
    "fed-osd": MethodStyle("#881098", "cross"),
    "fed-quit": MethodStyle("#80c800", "x"),
    "negated-update": MethodStyle("#9068f8", "triangle-right"),
    "pdudt": MethodStyle("#902838", "star"),
    "fast-retrain": MethodStyle("#887800", "hourglass"),
    "fed-eraser": MethodStyle("#305800", "bowtie"),
    "fed-recovery": MethodStyle("#f880f8", "diamond-tall"),
    "projected-ascent": MethodStyle("#d82860", "star-diamond"),
    "dp-gossip": MethodStyle("#4838c0", "hexagon"),
    "langevin": MethodStyle("#a0b890", "diamond-wide"),
    "certified-removal": MethodStyle("#005860", "star-square"),
    "original": MethodStyle("#8888c8", "hexagram"),
    "short-retrain": MethodStyle("#584848", "pentagon", 90),
    "wu2026": MethodStyle("#e03020", "pentagon", 270),
    "own-models": MethodStyle("#7040a0", "star", 90),
    "lamri2026": MethodStyle("#b05800", "star", 270),
}
_SPARE = (
    MethodStyle("#c0a8f8", "triangle-ne"),
    MethodStyle("#c048c0", "triangle-sw"),
    MethodStyle("#f89888", "star-triangle-up"),
    MethodStyle("#604078", "triangle-nw"),
    MethodStyle("#704810", "triangle-se"),
    MethodStyle("#b08870", "star-triangle-down"),
    MethodStyle("#a05080", "hourglass", 45),
    MethodStyle("#008000", "diamond-tall", 45),
    MethodStyle("#00c8b8", "hourglass", 135),
    MethodStyle("#4080f8", "diamond-tall", 135),
    MethodStyle("#a0a000", "star-triangle-up", 90),
    MethodStyle("#0098b0", "star-triangle-up", 270),
    MethodStyle("#f86068", "pentagon", 180),
    MethodStyle("#a80070", "star", 180),
)
_KNOWN = (*_SPARE, *reversed(_BUILT_IN.values()))
_STRONG = (13, 1, 7, 9)
"""The places in ``_SPARE`` of the colours that a user's own protocols get first."""
Chosen = Mapping[str, str | tuple[str, str]]
"""A user's colour, or colour and marker, by the name of a protocol."""
_chosen: ContextVar[tuple[Mapping[str, Mapping[str, Any]], set[str]] | None] = (
    ContextVar("styles", default=None)
)


class ProtocolName(str):
    """A row's name, which is styled as its ``protocol`` is."""

    protocol: str

    @classmethod
    def of(cls, name: str, protocol: str) -> ProtocolName:
        """Return a name with the label of its protocol."""
        own = cls(name)
        own.protocol = protocol
        return own


@dataclass(frozen=True, eq=False)
class Styles(Mapping[str, MethodStyle]):
    """The style of each name; within ``chosen_styles``, with the user's changes."""

    usual: Mapping[str, MethodStyle]
    protocols: Mapping[str, str]

    def __getitem__(self, name: str) -> MethodStyle:
        """Return a style; a change for a name overrides one for its protocol."""
        style, (changes, used) = self.usual[name], _chosen.get() or ({}, set())
        kinds = method_of(self.protocols[name]), method_of(name), name
        for key in (x for kind in kinds for x in (kind, with_method_names(kind))):
            style = replace(style, **changes.get(key, {}))
            used.add(key)
        return style

    def __iter__(self) -> Iterator[str]:
        """Yield the names."""
        return iter(self.usual)

    def __len__(self) -> int:
        """Return the number of names."""
        return len(self.usual)


@contextmanager
def chosen_styles(styles: Chosen | None) -> Iterator[None]:
    """Apply a user's styles within a block, and warn of those that it did not use."""
    from matplotlib.colors import is_color_like, to_hex

    styles = {} if styles is None else styles
    validate.of_type(Mapping, why="e.g. {'fine-tune': 'crimson'}", styles=styles)
    changes: dict[str, dict[str, Any]] = {}
    for name, style in styles.items():
        has_marker = isinstance(style, tuple | list) and len(style) == 2
        colour: Any = style[0] if has_marker else style
        if not is_color_like(colour):
            raise InvalidArgumentError(
                f"styles: must be a colour, or a colour and a marker, got "
                f"{validate.safe_repr(style)}; write e.g. ('crimson', 'star')"
            )
        changes[name] = {"colour": to_hex(colour)}
        if has_marker:
            validate.one_of(tuple(sorted({x.symbol for x in _KNOWN})), styles=style[1])
            changes[name] |= {"symbol": style[1], "angle": 0}
    used: set[str] = set()
    with _chosen.set((changes, used)):
        yield
    if unused := [name for name in changes if name not in used]:
        text = f"styles: this figure has no colour for {validate.safe_repr(unused)}"
        warnings.warn(f"{text}; use the names of its protocols", stacklevel=5)


def method_of(name: str) -> str:
    """Return a label without the settings or number that distinguish variants."""
    return _SETTINGS.sub("", name)


def is_selected(
    labels: Sequence[str], wanted: Sequence[str], methods: Sequence[str] = ()
) -> list[bool]:
    """Return which labels are among ``wanted``, by themselves or by their method.

    ``methods`` holds the labels without their requests, if they name any.

    Raises:
        InvalidArgumentError: If a wanted name selects nothing.
    """
    names = [
        {label, method, method_of(method)}
        for label, method in zip(labels, methods or labels, strict=True)
    ]
    exact = set().union(*names)
    for label, own in zip(labels, names, strict=True):
        # A method that was given as a protocol is also found by that name.
        own.update(set(re.findall(r"^at-peer\.([\w-]+)\.", label)) - exact)
    asked: Sequence[object] = wanted or (None,)
    for name in asked:
        if not isinstance(name, str) or not any(name in own for own in names):
            known = ", ".join(map(validate.safe_repr, dict.fromkeys(labels)))
            raise InvalidArgumentError(
                "protocols: must name protocols with a result, got "
                f"{validate.safe_repr(name)}; there are {known or 'none'}"
            )
    return [not own.isdisjoint(wanted) for own in names]


def method_styles(names: Iterable[str]) -> Styles:
    """Return a different style for each name, whatever the order of the names.

    A built-in protocol has a fixed style, and any other method one that follows from
    its name, or the next free one if that is taken. Further variants of a method keep
    its colour and get a free shape. Shapes repeat only beyond 36 names. A
    ``ProtocolName`` counts as its protocol.
    """
    protocols = {str(name): getattr(name, "protocol", name) for name in names}
    ordered = sorted(protocols, key=lambda name: (protocols[name], name))
    of_method = _styles_of_methods(sorted(set(map(method_of, protocols.values()))))
    taken = {(style.symbol, style.angle) for style in of_method.values()}
    free = cycle([s for s in _KNOWN if (s.symbol, s.angle) not in taken] or _KNOWN)
    styles: dict[str, MethodStyle] = {}
    for name in ordered:
        own = of_method[method_of(protocols[name])]
        is_first = own not in styles.values()
        styles[name] = own if is_first else replace(next(free), colour=own.colour)
    return Styles(styles, protocols)


def _styles_of_methods(methods: Sequence[str]) -> dict[str, MethodStyle]:
    styles: dict[str, MethodStyle] = {}
    for name in methods:
        own = _BUILT_IN.get(name) or _SPARE[_spare_index(name)]
        if own not in styles.values():
            styles[name] = own
    for name in methods:
        if name not in styles:
            first, taken = _spare_index(name), {s.colour for s in styles.values()}
            more = (_generated_style(k, _KNOWN[k % len(_KNOWN)]) for k in count())
            strong = (_SPARE[k] for k in _STRONG if first in _STRONG)
            styles[name] = next(
                style
                for style in chain(strong, _SPARE[first:], _KNOWN[:-1], more)
                if style.colour not in taken
            )
    return styles


def fill_opacity(claim: GuaranteeStatement) -> float:
    """Return the opacity of a marker's or a bar's fill for a guarantee."""
    opacities = {"": 1.0, "exact": 1.0, "certified": 1.0, "certified_conditional": 0.4}
    return opacities.get(claim.look, 0.0)


def _spare_index(name: str) -> int:
    is_own = name != TRAINING and not name.startswith("at-peer.")
    places = _STRONG if is_own else range(len(_SPARE))
    return places[zlib.crc32(name.encode(errors="replace")) % len(places)]


def _generated_style(number: int, shape: MethodStyle) -> MethodStyle:
    """Return a shape in a new colour; irrational steps never repeat one."""
    hue, light = number * 0.618034 % 1, 0.3 + 0.3 * (number * 0.414214 % 1)
    parts = (round(255 * part) for part in colorsys.hls_to_rgb(hue, light, 0.6))
    return MethodStyle(f"#{bytes(parts).hex()}", shape.symbol, shape.angle)
