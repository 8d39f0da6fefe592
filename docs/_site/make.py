"""Build the documentation site: ``python docs/_site/make.py``.

Runs every recipe of ``examples/`` and needs no network. A recipe that fails, a link
that leads nowhere and any other warning end it with a code other than 0.
"""

import argparse
import os
import sys
from importlib.util import find_spec
from pathlib import Path

from site_sources import ROOT, gather

NEEDS = (
    "sphinx",
    "myst_parser",
    "furo",
    "sphinx_gallery",
    "sphinx_copybutton",
    "latex2mathml",
)


def main() -> int:
    """Gather the pages, run Sphinx on them and return its exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "folder",
        nargs="?",
        type=Path,
        default=ROOT / "build" / "site",
        help="gets the site in html/ and what it is made of in source/",
    )
    parser.add_argument(
        "--reuse",
        action="store_true",
        help="run only the recipes whose file has changed since the last build",
    )
    arguments = parser.parse_args()
    missing = [name for name in NEEDS if find_spec(name) is None]
    if missing:
        parser.error(
            f"the site needs {', '.join(missing)}; in the repository, run "
            "pip install -c constraints.txt -e '.[docs]'"
        )

    folder = arguments.folder.resolve()
    try:
        gather(folder, reuse=arguments.reuse)
    except OSError as error:
        parser.error(str(error))

    from sphinx.cmd.build import build_main

    os.environ.setdefault("OMP_NUM_THREADS", "1")  # the recipes' models are small
    code = build_main(
        [
            *(str(folder / "source"), str(folder / "html")),
            *("--conf-dir", str(Path(__file__).parent)),
            *("--doctree-dir", str(folder / "source" / ".doctrees")),
            "--fail-on-warning",
        ]
    )
    if code == 0:
        print(f"Open {folder / 'html' / 'index.html'}")
    return code


if __name__ == "__main__":
    sys.exit(main())
