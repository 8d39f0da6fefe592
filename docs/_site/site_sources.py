"""Gather what Sphinx reads in one folder, laid out like the repository.

Pages stay plain Markdown whose links work in the repository. The copies get what only
the site needs: links to recipes lead to the gallery, and the home page gets a menu with
the headings and rows of ``docs/README.md``.
"""

import os
import re
import shutil
from pathlib import Path

from site_reference import write_reference

ROOT = Path(__file__).resolve().parents[2]
CONTENTS = ROOT / "docs" / "README.md"
EXAMPLES = ROOT / "examples"
GALLERY = "recipes"
_MARK = ".dfl-unlearn-site"
_LINK = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
_ENTRY = re.compile(r"^(?:\||\d+\.) \[([^]]+)\]\(([^)]+)\)", re.MULTILINE)
_FENCED = re.compile(r"(^```.*?^```$)", re.MULTILINE | re.DOTALL)


def contents(page: Path = CONTENTS) -> dict[str, dict[Path, str]]:
    """Return heading -> file -> title, of the links that open a row or an item."""
    _, *parts = re.split(r"^#+ (.+)$", page.read_text("utf-8"), flags=re.MULTILINE)
    return {
        heading: {(page.parent / to).resolve(): title for title, to in entries}
        for heading, text in zip(parts[::2], parts[1::2], strict=True)
        if (entries := _ENTRY.findall(text))
    }


def gather(folder: Path, *, reuse: bool) -> None:
    """Fill ``source`` in a folder that is empty or holds an earlier build."""
    source = folder / "source"
    _clear(folder, keep=source / GALLERY if reuse else None)
    shutil.copytree(EXAMPLES, source / "examples", ignore=_all_but_recipes)
    (source / GALLERY / "_pages").mkdir(parents=True, exist_ok=True)
    write_reference(source / "reference")

    decisions = ROOT / "contributing" / "decisions" / "README.md"
    [decided] = contents(decisions).values()
    menus = {ROOT / "README.md": _main_menu(), decisions: _toctree(_entries(decided))}
    waiting, done = {ROOT / "README.md"}, set()
    while waiting:
        page = waiting.pop()
        done.add(page)
        waiting |= _copy(page, source, menus.get(page, "")) - done


def _clear(folder: Path, keep: Path | None) -> None:
    if folder.exists() and any(folder.iterdir()) and not (folder / _MARK).exists():
        raise FileExistsError(
            f"folder: must be empty or hold an earlier build, got {folder}; "
            "name a new one"
        )
    folder.mkdir(parents=True, exist_ok=True)
    (folder / _MARK).touch()
    for path in {*folder.glob("source/*"), *folder.glob("html/*")} - {keep}:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def _all_but_recipes(_: str, names: list[str]) -> list[str]:
    return [name for name in names if not name.endswith((".py", ".rst"))]


def _place(path: Path) -> Path:
    """Return where a file of the repository lies among the sources."""
    if path == ROOT / "README.md":
        return Path("index").with_suffix(path.suffix)
    if path == EXAMPLES:
        return Path(GALLERY, "index.rst")
    if path.parent == EXAMPLES:
        return Path(GALLERY, path.name).with_suffix(".rst")
    if path == ROOT / "dfl_unlearn" / "__init__.py":
        return Path("reference", "index.rst")
    return path.relative_to(ROOT)


def _copy(file: Path, source: Path, menu: str) -> set[Path]:
    """Copy a page or what a page links to; return the files that it needs in turn."""
    copy, needed = source / _place(file), set()
    copy.parent.mkdir(parents=True, exist_ok=True)
    if file.suffix != ".md":
        shutil.copyfile(file, copy)
        return needed

    def redirect(link: re.Match[str]) -> str:
        target = (file.parent / link[0]).resolve()
        if target.is_file() and _place(target).suffix != ".rst":
            needed.add(target)
        return os.path.relpath(source / _place(target), copy.parent)

    parts = _FENCED.split(file.read_text("utf-8"))
    parts[::2] = [_LINK.sub(redirect, prose) for prose in parts[::2]]
    copy.write_text("".join(parts) + menu, "utf-8")
    return needed


def _main_menu() -> str:
    menu = _toctree(_entries({CONTENTS: "All pages"}))
    for heading, pages in contents().items():
        if entries := _entries(pages):
            menu += _toctree([f":caption: {heading}", *entries])
    return menu


def _entries(pages: dict[Path, str]) -> list[str]:
    return [
        f"{title} </{_place(path).with_suffix('')}>"
        for path, title in pages.items()
        if path.parent != EXAMPLES  # the gallery lists its recipes itself
    ]


def _toctree(lines: list[str]) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", *lines, "```", ""])
