"""Show below each step of a recipe the pictures and pages that it wrote."""

import re
import shutil
from pathlib import Path
from typing import Any

from site_sources import GALLERY, contents
from sphinx_gallery.scrapers import figure_rst


def position(file: str) -> int:
    """Return a recipe's place in ``docs/README.md``."""
    return [path.name for path in contents()["Recipes"]].index(Path(file).name)


def written(block: Any, variables: dict[str, Any], settings: dict[str, Any]) -> str:
    """Move new files from the recipe's folder to the site; return their markup."""
    recipe, source = Path(variables["src_file"]), Path(settings["src_dir"])
    text = ""
    for file in sorted(recipe.parent.iterdir()):
        if file.suffix in (".png", ".gif"):
            place = Path(next(variables["image_path_iterator"]))
            place = shutil.move(file, place.with_suffix(file.suffix))
            text += figure_rst([str(place)], source, fig_titles=file.name)
        elif file.suffix == ".html":
            name = f"{recipe.stem}-{file.name}"
            shutil.move(file, source / GALLERY / "_pages" / name)
            text += f"\n`Open {file.name} <../{name}>`__, as this step wrote it.\n\n"
    return text


def drop_progress(app: Any, name: str, source: list[str]) -> None:
    """Leave out lines of progress, which depend on the machine, and emptied boxes."""
    if name.startswith(f"{GALLERY}/"):
        text = re.sub(r"(?m)^    \.\.\. .*\n", "", source[0])
        empty = r"\.\. rst-class:: \S+-script-out\s+\.\. code-block:: none\s*\n(?=\S)"
        source[0] = re.sub(empty, "", text)
