"""Imports point down, and the base import is light."""

import ast
import subprocess
import sys
from collections import Counter
from importlib import import_module
from pathlib import Path

import pytest
from pathspec import GitIgnoreSpec

import dfl_unlearn
from dfl_unlearn._moved import MOVED
from dfl_unlearn.unlearning.contracts import unlearners

ROOT = Path(dfl_unlearn.__file__).parent

# Parts of the package by layer; a part may import from lower layers only. Parts of one
# layer do not import each other, and every part may import the base.
LAYERS = (
    ("topology", "data", "models"),
    ("record", "curvature", "accounting", "store"),
    ("engine",),
    ("unlearning",),
    ("baselines",),
    ("graph", "language", "flower"),
    ("multimodal",),
    ("evaluation",),
    ("results",),
    ("plots",),
    ("pages",),
    ("report", "summary", "sections"),
    ("forgetting",),
    ("experiment", "comparing"),
    ("sweeps",),
    ("cli",),
    ("__main__",),
)
# Folders of a part, lowest first: each may import from those before it only. Modules
# beside the folders hold what all of them use, and what puts them together.
FOLDERS = {
    "curvature": ("stored",),
    "accounting": ("books", "bounds", "noise"),
    "data": ("formats", "requests", "assembly", "extractors"),
    "models": ("stacks", "modules"),
    "engine": (
        "kernels",
        "trainers",
        "failures",
        "messages",
        "scoring",
        "rounds",
        "events",
        "ray",
        "folder",
        "training",
        "tracing",
        "sharing",
    ),
    "unlearning": (
        "certificates",
        "requests",
        "one_model",
        "methods",
        "newton",
        "one_shot",
        "rr_du",
        "rewind",
        "at_peer",
        "protocols",
        "kept",
    ),
    "graph": ("networks", "steps", "methods", "evidence"),
    "language": ("training", "methods", "threats"),
    "evaluation": ("metrics", "audits"),
    "topology": ("reading", "changing"),
    "results": ("figures",),
    "plots": ("paper", "sweeps"),
    "pages": ("runs", "sweeps"),
    "cli": ("commands",),
}
BASE = {"errors", "rng", "registry"}  # and every module whose name starts with _
LEVEL = {part: level for level, parts in enumerate(LAYERS) for part in parts}

# Libraries that a plain simulation has no use for.
HEAVY = {
    "ray",
    "flwr",
    "opacus",
    "torchvision",
    "matplotlib",
    "pandas",
    "sklearn",
    "transformers",
    "peft",
    "torch_geometric",
}


def files():
    return sorted(path for path in ROOT.rglob("*.py") if path != ROOT / "__init__.py")


def part_of(module):
    """The part of the package that a module belongs to: ``engine`` of dfl_unlearn.…"""
    parts = module.split(".")
    if len(parts) > 1 and parts[1] in dfl_unlearn._HOMES:
        return part_of(dfl_unlearn._HOMES[parts[1]])
    return parts[1] if len(parts) > 1 else ""


def imported(tree):
    """Every module of the package that a file imports, wherever in the file."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"relative import in line {node.lineno}"
            names = [node.module]
            if node.module == "dfl_unlearn":
                names = [f"dfl_unlearn.{alias.name}" for alias in node.names]
        else:
            continue
        yield from (name for name in names if name.split(".")[0] == "dfl_unlearn")


def is_base(part):
    return part in BASE or (part.startswith("_") and part != "__main__")


def mistake(part, target):
    """What is wrong with ``part`` importing from ``target``, or nothing."""
    if part == target or is_base(target) or target in ("", "__version__"):
        return ""
    if is_base(part):
        return "the base imports nothing of the layers"
    if LEVEL[part] == LEVEL[target]:
        return "sideways"
    return "upwards" if LEVEL[part] < LEVEL[target] else ""


def test_every_part_has_its_layer():
    parts = {path.relative_to(ROOT).parts[0].removesuffix(".py") for path in files()}
    assert {part for part in parts if not is_base(part)} <= set(LEVEL)


@pytest.mark.parametrize("path", files(), ids=lambda p: str(p.relative_to(ROOT)))
def test_imports_point_down(path):
    part = path.relative_to(ROOT).parts[0].removesuffix(".py")
    wrong = [
        f"{part} imports {name}: {mistake(part, part_of(name))}"
        for name in imported(ast.parse(path.read_text()))
        if mistake(part, part_of(name))
    ]
    assert wrong == []


def folder_of(module):
    """The part and the folder in it that a module belongs to, or None."""
    parts = [*module.split("."), "", ""]
    return (parts[1], parts[2]) if parts[2] in FOLDERS.get(parts[1], ()) else None


def wrong_folder(here, there):
    """Whether one folder of a part imports from a later one."""
    if not here or not there or here[0] != there[0]:
        return False
    order = FOLDERS[here[0]]
    return order.index(there[1]) > order.index(here[1])


def test_every_folder_has_its_place():
    found = {path.parent.relative_to(ROOT).parts[:2] for path in files()}
    listed = {(part, folder) for part in FOLDERS for folder in FOLDERS[part]}
    assert {parts for parts in found if len(parts) == 2} == listed


def test_folders_hold_no_more_than_can_be_read():
    sizes = Counter(path.parent for path in files() if path.name != "__init__.py")
    assert {str(folder): n for folder, n in sizes.items() if n > 13} == {}


@pytest.mark.parametrize("path", files(), ids=lambda p: str(p.relative_to(ROOT)))
def test_folders_import_from_those_before_them(path):
    here = folder_of(".".join(("dfl_unlearn", *path.relative_to(ROOT).parts)))
    names = imported(ast.parse(path.read_text()))
    assert [name for name in names if wrong_folder(here, folder_of(name))] == []


def test_a_folder_that_imports_from_a_later_one_is_found():
    here = folder_of("dfl_unlearn.engine.kernels.stacked")
    assert wrong_folder(here, folder_of("dfl_unlearn.engine.rounds.local"))
    assert not wrong_folder(here, folder_of("dfl_unlearn.engine.kernels.contract"))
    assert not wrong_folder(here, folder_of("dfl_unlearn.engine.config"))


@pytest.mark.parametrize(
    "name", ["newton-fisher", "rr-du", "at-peer", "retrain", "fine-tune", "dp-gossip"]
)
def test_a_protocol_imports_few_names_of_the_package(name):
    module = import_module(unlearners.get(name).__module__)
    names = [
        alias.name
        for node in ast.walk(ast.parse(Path(module.__file__).read_text()))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("dfl_unlearn")
        for alias in node.names
    ]
    assert len(names) <= 15


def test_old_paths_give_the_modules_that_moved():
    for old, new in MOVED.items():
        assert import_module(old) is import_module(new)
        assert import_module(new).__spec__.name == new


@pytest.mark.parametrize(
    ("part", "line", "expected"),
    [
        ("record", "from dfl_unlearn.engine.run import TrainedRun", "upwards"),
        ("record", "from dfl_unlearn import simulate", "upwards"),
        ("record", "import dfl_unlearn.accounting.rdp", "sideways"),
        (
            "rng",
            "from dfl_unlearn.data.peers import PeerData",
            "the base imports nothin",
        ),
        ("engine", "from dfl_unlearn.record.plan import RecordPlan", ""),
        ("engine", "from dfl_unlearn import _validate, __version__", ""),
        ("engine", "import dfl_unlearn", ""),
    ],
)
def test_a_wrong_import_is_found(part, line, expected):
    found = [mistake(part, part_of(name)) for name in imported(ast.parse(line))]
    assert found
    assert any(found) == bool(expected)
    assert "".join(found).startswith(expected)


def loaded_after(code):
    """Names of the top-level packages in a fresh interpreter after ``code``."""
    code += "\nimport sys\nprint(*sorted({name.split('.')[0] for name in sys.modules}))"
    command = [sys.executable, "-I", "-c", code]
    answer = subprocess.run(command, capture_output=True, text=True, check=True)
    return set(answer.stdout.split())


def test_the_base_import_loads_no_other_library():
    before = loaded_after("")
    new = loaded_after("import dfl_unlearn") - before - set(sys.stdlib_module_names)
    assert new == {"dfl_unlearn"}


def test_simulating_loads_no_heavy_library():
    loaded = loaded_after("import dfl_unlearn\ndfl_unlearn.simulate")
    assert "torch" in loaded
    assert loaded.isdisjoint(HEAVY)


def test_no_file_of_the_package_is_ignored_and_so_left_out_of_wheels():
    rules = (Path(__file__).parents[1] / ".gitignore").read_text().splitlines()
    paths = [path.relative_to(ROOT.parent) for path in files()]
    assert list(GitIgnoreSpec.from_lines(rules).match_files(paths)) == []
    assert list(GitIgnoreSpec.from_lines(["runs/"]).match_files(paths)) != []
