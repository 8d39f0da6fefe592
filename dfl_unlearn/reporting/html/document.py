"""Self-contained HTML documents with sortable tables and interactive figures."""

import base64
import hashlib
import html
import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib.resources import files
from string import Template
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from dfl_unlearn._core import html as h
from dfl_unlearn._core import validate
from dfl_unlearn._core.html import Html
from dfl_unlearn.unlearning.summary.printed_names import with_method_names

_CHART = '<div class="chart"'
_SECTION = re.compile(r'<section id="([^"]+)"><h2>([^<]*)</h2>')


@dataclass(frozen=True, kw_only=True)
class Chart:
    """An interactive figure.

    A string ``"var(--name)"`` anywhere in ``data`` or ``layout`` refers to a colour of
    the style sheet (``ink``, ``soft``, ``line``, ``paper``, ``certified``,
    ``conditional``, ``exact``, ``heuristic``, ``bad``, ``good``, ``orange``) and
    follows the theme. Users' strings must be escaped with ``escape_for_plotly``.

    Attributes:
        name: Element id, unique in the document, ``[a-z][a-z0-9-]*``.
        title: One line above the figure.
        alt: Alternative text of one or two sentences, also shown in place of the figure
            if scripts are disabled.
        data: plotly traces, as JSON values.
        layout: plotly layout. Background, text and grid colours come from the
            document's light or dark theme.
        height: In pixels.
        caption: Text below, or "".
        hook: Name of a JavaScript function ``page.hooks[name]`` that adds custom
            interaction, or "". It is called once before the first drawing with the
            figure's element, its data and layout, and a redraw function. It may change
            the data and layout, but never the drawing itself. If it returns a function,
            that is called after the first drawing.
        extra: Additional JSON values for the hook.
        controls: Markup between title and figure, for the hook.
        below: Markup between figure and caption, for the hook.
    """

    name: str
    title: str
    alt: str
    data: Sequence[Mapping[str, Any]]
    layout: Mapping[str, Any]
    height: int = 420
    caption: str = ""
    hook: str = ""
    extra: Mapping[str, Any] | None = None
    controls: Html = field(default_factory=Html)
    below: Html = field(default_factory=Html)


def chart(figure: Chart) -> Html:
    """Return a figure's element and data; ``document`` adds the drawing script."""
    body = {"data": figure.data, "layout": figure.layout, "extra": figure.extra}
    place = h.tag(
        "div",
        h.tag("p", figure.alt),
        class_="chart",
        id=figure.name,
        role="img",
        aria_label=figure.alt,
        data_hook=figure.hook,
        style=f"--height:{figure.height}px",
    )
    return h.tag(
        "figure",
        h.tag("figcaption", figure.title, class_="title"),
        figure.controls,
        place,
        json_script_element(f"{figure.name}-data", body),
        figure.below,
        h.tag("figcaption", figure.caption) if figure.caption else Html(),
    )


def in_panels(
    titles: Sequence[str], *, each: int = 1, yaxes: Sequence[Mapping[str, Any]] = ()
) -> dict[str, Any]:
    """Return the part of a layout that makes ``page.js`` draw a grid of panels.

    A trace names the index of its panel under ``panel``. Each title stands above
    ``each`` panels. All have the same axes, unless each has an entry in ``yaxes``.
    """
    titles = [validate.strip_control_chars(title) for title in titles]
    return {"panels": {"titles": titles, "each": each, "yaxes": list(yaxes)}}


def chart_row(*figures: Chart) -> Html:
    """Lay out figures two per row if the window is wide enough."""
    return h.tag("div", *map(chart, figures), class_="abreast")


def json_script_element(name: str, value: object) -> Html:
    """Embed JSON values in a non-executable script element."""
    text = json.dumps(value, separators=(",", ":"), allow_nan=False)
    # json.dumps emits only ASCII, but a "<" could close the element.
    text = text.replace("<", "\\u003c")
    return Html(f'<script type="application/json" id="{name}">{text}</script>')


def escape_for_plotly(text: object) -> str:
    """Escape text for plotly, which would interpret ``<b>`` and ``%{x}``."""
    shown = with_method_names(validate.strip_control_chars(str(text)))
    return html.escape(shown, quote=False).replace("%{", "%&#123;")


def plotly_lines(*lines: str) -> str:
    """Escape the lines of a label and join them, without the empty ones."""
    return "<br>".join(escape_for_plotly(line) for line in lines if line)


def select_element(
    texts: Mapping[Any, str], chosen: object = None, **attributes: str
) -> Html:
    """Return a drop-down menu, given the text of each value.

    A browser must not restore its choice after a visit elsewhere, since the figures
    start again from ``chosen``.
    """
    options = (
        h.tag(
            "option", text, value=value, **{"selected": ""} if value == chosen else {}
        )
        for value, text in texts.items()
    )
    return h.tag("select", *options, autocomplete="off", **attributes)


def round_for_json(values: ArrayLike, digits: int = 5) -> list[float | None]:
    """Round values for a figure's data; non-finite values become None."""
    flat = np.asarray(values, dtype=np.float64).tolist()
    return [float(f"{v:.{digits}g}") if math.isfinite(v) else None for v in flat]


def document_without_scripts(title: str, body: Html) -> str:
    """Return a complete HTML document without scripts; ``title`` is escaped."""
    return _fill_template(title, body, ())


def document(title: str, body: Html, *, scripts: Sequence[str] = ()) -> str:
    """Return a complete HTML document that makes no network requests.

    Its content security policy allows only its own scripts, identified by hash. plotly
    is embedded once if there is a figure, and ``title`` is escaped. Equal arguments
    give equal strings.
    """
    drawn = _CHART in body
    plotly = [_plotly_source()] if drawn else []
    sources = [*plotly, read_asset("page.js"), read_asset("tables.js"), *scripts]
    sources = [source.replace("\r\n", "\n") for source in sources]
    if drawn:
        body = h.join(h.tag("noscript", h.tag("p", _NO_SCRIPT, class_="soft")), body)
    return _fill_template(title, body, sources)


def _fill_template(title: str, body: Html, sources: Sequence[str]) -> str:
    hashes = " ".join(f"'sha256-{_hash(source)}'" for source in sources)
    contents = _table_of_contents(body)
    return Template(read_asset("page.html")).substitute(
        title=h.as_html(title),
        style=read_asset("page.css"),
        hashes=hashes or "'none'",
        contents=contents,
        listed="yes" if contents else "no",
        body=body,
        scripts="\n".join(f"<script>{source}</script>" for source in sources),
    )


def _table_of_contents(body: Html) -> Html:
    """Return the table of contents; empty if there are no sections."""
    links = [
        h.tag("a", Html(title), href=f"#{address}")
        for address, title in _SECTION.findall(body)
    ]
    if not links:
        return Html()
    return h.tag("nav", h.tag("a", "Result", href="#"), *links, aria_label="Contents")


_NO_SCRIPT = (
    "Scripts are disabled in this browser: figures are replaced by their "
    "descriptions, and tables cannot be sorted or downloaded."
)


@cache
def read_asset(name: str) -> str:
    """Return a script, style sheet or template of this package."""
    return files("dfl_unlearn.reporting.html").joinpath(name).read_text("utf-8")


def _plotly_source() -> str:
    """Return plotly's script with its two outermost functions as ``(function ...)``.

    Browsers compile that form immediately. Arrow functions are pre-parsed and then
    parsed again when called, which delays the first figure by a third.
    """
    source = read_asset("plotly/plotly-cartesian.min.js").replace("\r\n", "\n")
    for arrow, plain in (
        ("this, () => {\n", "this, (function () {\n"),
        ("var Plotly=(()=>{", "var Plotly=(function(){"),
        ("return Plotly;\n}", "return Plotly;\n})"),
    ):
        assert source.count(arrow) == 1, "plotly's script has an unexpected wrapper"
        source = source.replace(arrow, plain)
    return source


def _hash(source: str) -> str:
    return base64.b64encode(hashlib.sha256(source.encode()).digest()).decode()
