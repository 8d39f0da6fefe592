"""Paths of reports and animations that display their content in notebooks."""

import base64
import html
import re
from pathlib import Path

_EVIDENCE = re.compile(r'<details class="evidence">.*?</details>', re.DOTALL)


class DisplayedPath(Path):
    """The path of a written file; a notebook embeds the file."""

    def __repr__(self) -> str:
        """Return the same text as for any other path."""
        return repr(Path(self))

    def _repr_html_(self) -> str | None:
        """Return the file as HTML; None for other files, e.g. of a derived path."""
        kind = self.suffix.lower()
        if kind not in (".gif", ".mp4", ".html", ".htm") or not self.is_file():
            return None
        name = html.escape(self.name)
        if kind in (".html", ".htm"):
            # Evidence is private to its owner, and notebooks are shared.
            page = html.escape(_EVIDENCE.sub("", self.read_text("utf-8")))
            # Links within the page would otherwise resolve against the notebook's URL.
            page = page.replace("href=&quot;#", "href=&quot;about:srcdoc#")
            return (
                f'<iframe title="{name}" sandbox="allow-scripts allow-downloads" '
                f'srcdoc="{page}" '
                'style="width:100%;height:720px;border:1px solid #ccc"></iframe>'
            )
        data = base64.b64encode(self.read_bytes()).decode()
        if kind == ".gif":
            return f'<img alt="{name}" src="data:image/gif;base64,{data}">'
        return (
            f'<video title="{name}" controls loop muted style="max-width:100%" '
            f'src="data:video/mp4;base64,{data}"></video>'
        )
