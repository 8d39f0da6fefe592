"""Detection of names that a figure's font cannot write, and a warning about them."""

import logging
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import cache

from matplotlib import rcParams
from matplotlib.font_manager import FontProperties, findfont, fontManager, get_font

from dfl_unlearn._core import validate

_LOG = logging.getLogger(__name__)
_WANTED: ContextVar[list[str]] = ContextVar("texts of the figure being drawn")


def has_glyphs(text: str) -> bool:
    """Return whether the figure's font has a glyph for every character."""
    _WANTED.get([]).append(text)
    return not _missing_codepoints(text)


@contextmanager
def reporting_missing_glyphs() -> Iterator[list[str]]:
    """Warn once about the texts that the font cannot write.

    These are the texts added to the yielded list, or passed to ``has_glyphs``.
    """
    texts: list[str] = []
    token = _WANTED.set(texts)
    try:
        yield texts
    finally:
        _WANTED.reset(token)
    if bad := [text for text in dict.fromkeys(texts) if _missing_codepoints(text)]:
        font = _installed_font_with(set().union(*map(_missing_codepoints, bad)))
        _LOG.warning(
            "the font %s lacks characters of %s%s, so peers are shown by number and "
            "other text has gaps; %s (with ax=, set rcParams['font.family'])",
            rcParams["font.family"][0],
            validate.safe_repr(bad[0]),
            f" and {len(bad) - 1} more" if bad[1:] else "",
            f"pass font={font!r}"
            if font
            else "pass font= with the .ttf or .otf file of a font that has them, e.g. "
            "one of the Noto family",
        )


def _missing_codepoints(text: str) -> set[int]:
    letters = validate.strip_control_chars("".join(text.split()))
    return set(map(ord, letters)) - _codepoints(tuple(rcParams["font.family"]))


@cache
def _codepoints(fonts: tuple[str, ...]) -> frozenset[int]:
    files = (findfont(FontProperties(family=[font])) for font in fonts)
    return frozenset().union(*(get_font(file).get_charmap() for file in files))


def _installed_font_with(codepoints: Iterable[int]) -> str | None:
    # Titles are bold, and Matplotlib warns about a font without that weight.
    faces = fontManager.ttflist
    bold = {face.name for face in faces if face.weight in (700, "bold")}
    for face in sorted(faces, key=lambda face: (face.name not in bold, face.name)):
        # Matplotlib's "Last Resort" has a placeholder for every character.
        if face.style == "normal" and not face.name.startswith("Last Resort"):
            with suppress(OSError, RuntimeError):  # removed since it was listed
                if all(map(get_font(face.fname).get_char_index, codepoints)):
                    return face.name
    return None
