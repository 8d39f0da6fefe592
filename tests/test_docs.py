"""Code blocks in the documentation run, and the files that it names exist."""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from dfl_unlearn.experiment.config_files import read_experiment
from dfl_unlearn.unlearning.contracts import methods, unlearners

ROOT = Path(__file__).parent.parent
PLUGINS = ROOT / "tests" / "plugins"
DOCUMENTS = sorted(
    [
        *ROOT.glob("*.md"),
        *(ROOT / "docs").rglob("*.md"),
        *(ROOT / "contributing").rglob("*.md"),
        *(ROOT / "benchmarks").glob("*.md"),
        *(ROOT / "experiments").glob("*.md"),
        ROOT / "topologies/README.md",
    ]
)
# As in pyproject.toml: importing Flower imports typer, which uses old names of click.
WARNINGS = ("-W", "error", "-W", "ignore:'click:DeprecationWarning")
# Pages whose code runs for every change; each page needs a process of its own.
FIRST_READ = {"README.md"}
RUN_BLOCKS = """
import json, os, sys, traceback
answers = {}
for line, code in json.load(sys.stdin).items():
    try:
        exec(compile(code, f"block in line {line}", "exec"), {"__name__": "__main__"})
        answers[line] = ""
    except BaseException:
        answers[line] = traceback.format_exc()
json.dump(answers, open("answers.json", "w"))
"""


def blocks(path, language):
    """First line number and text of every fenced block of a language."""
    found, start, lines = {}, None, []
    for number, line in enumerate(path.read_text().splitlines(), 1):
        if start is None and line.startswith("```"):
            start, wanted, lines = number + 1, line == f"```{language}", []
        elif line == "```":
            if wanted:
                found[start] = "\n".join(lines) + "\n"
            start = None
        else:
            lines.append(line)
    assert start is None, f"{path.name}: the block before line {start} has no end"
    return found


def runnable():
    """Blocks to run; whole plugin files are run by test_adding.py instead."""
    files = {path.read_text() for path in PLUGINS.glob("*.py")}
    for path in DOCUMENTS:
        scripts = blocks(path, "python")
        if path == ROOT / "README.md":  # its blocks continue each other
            scripts = {min(scripts): "".join(scripts.values())}
        for line, code in scripts.items():
            if code not in files:
                yield path, line, code


@pytest.fixture(scope="module")
def answers(tmp_path_factory):
    """Runs all blocks of a document in a fresh process; '' or a traceback each."""
    known = {}

    def ask(path):
        if path not in known:
            folder = tmp_path_factory.mktemp("document")
            code = {line: code for where, line, code in runnable() if where == path}
            subprocess.run(
                [sys.executable, *WARNINGS, "-c", RUN_BLOCKS],
                input=json.dumps(code),
                text=True,
                cwd=folder,
                env={
                    "PYTHONPATH": f"{PLUGINS}:{ROOT}",
                    "PATH": "",
                    "HOME": str(folder),
                    "OMP_NUM_THREADS": "1",  # as conftest.py says
                },
                stdout=subprocess.DEVNULL,
                check=True,
            )
            known[path] = json.loads((folder / "answers.json").read_text())
        return known[path]

    return ask


@pytest.mark.long
@pytest.mark.parametrize(
    ("path", "line"),
    [
        pytest.param(
            path,
            line,
            id=f"{path.relative_to(ROOT)}:{line}",
            marks=() if path.name in FIRST_READ else pytest.mark.slow,
        )
        for path, line, _ in runnable()
        if path != ROOT / "topologies/README.md"  # loads a file that the reader has
    ],
)
def test_a_python_block_runs_as_it_stands(path, line, answers):
    assert answers(path)[str(line)] == ""


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: str(p.relative_to(ROOT)))
def test_links_lead_somewhere(path):
    targets = re.findall(r"\]\(([^)#]+)(?:#[^)]*)?\)", path.read_text())
    local = [target for target in targets if "://" not in target]
    assert [target for target in local if not (path.parent / target).exists()] == []


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: str(p.relative_to(ROOT)))
def test_files_that_are_named_exist(path):
    folders = "dfl_unlearn|tests|benchmarks|examples|experiments|topologies|docs"
    pattern = rf"`((?:{folders})/[\w./-]+)`"
    named = re.findall(pattern, path.read_text())
    assert [name for name in named if not (ROOT / name).exists()] == []


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(text, id=f"{path.relative_to(ROOT)}:{line}")
        for path in DOCUMENTS
        for line, text in blocks(path, "toml").items()
    ],
)
def test_a_toml_block_is_a_valid_part_of_an_experiment_file(
    text, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)  # converge = true reads the table that a block names
    table = {"topology": {"use": "ring", "n": 8}} | tomllib.loads(text)
    if "categories" in (data := table.get("data", {})):
        columns = data["statistics"] | data["categories"]
        columns |= {data["label"]: data["classes"], data["id"]: range(80)}
        cells = {name: np.resize(values, 80) for name, values in columns.items()}
        pd.DataFrame(cells).to_csv(data["file"])
    table.pop("sweep", None)
    assert read_experiment(table, "block").topology.use == table["topology"]["use"]


def test_the_readme_has_two_shell_commands_one_line_each():
    first, second = blocks(ROOT / "README.md", "sh").values()
    assert first.count("\n") == second.count("\n") == 1
    for command in (first, second):
        assert command.startswith("python3 -m venv .venv && ")
        assert "-c constraints.txt" in command
    assert first.endswith(".venv/bin/dfl-unlearn demo\n")
    assert second.endswith(
        ".venv/bin/python -m pytest -n 2 --dist worksteal @tests/quick.txt\n"
    )


def table_rows(path, column):
    """Rows, as dictionaries, of the first table that has this column."""
    for table in re.findall(r"(?:^\|.*\n)+", path.read_text(), re.MULTILINE):
        head, _, *rows = (
            [cell.strip() for cell in line.split("|")[1:-1]]
            for line in table.splitlines()
        )
        if column in head:
            return [dict(zip(head, row, strict=True)) for row in rows]
    raise AssertionError(f"{path.name} has no table with the column {column}")


@pytest.mark.parametrize("registry", [unlearners, methods], ids=lambda r: r.kind)
def test_the_page_of_methods_lists_exactly_those_there_are(registry):
    page = (ROOT / "docs" / "methods.md").read_text()
    network, local = page.split("## Methods for one model")
    text = local if registry is methods else network
    table = re.findall(r"^\| `([a-z0-9-]+)` \|", text, re.MULTILINE)
    assert sorted(table) == sorted(
        name
        for name in registry.names()
        if registry.get(name).__module__.startswith("dfl_unlearn.")
    )


def test_constraints_are_pins_without_addresses():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = [line for line in lines if not line.startswith("#")]
    assert [pin for pin in pins if not re.fullmatch(r"[\w.-]+==[\w.]+", pin)] == []
    assert len(pins) > 20


def test_every_dependency_is_pinned():
    project = (ROOT / "pyproject.toml").read_text()
    needed = {name.lower() for name in re.findall(r'^    "([\w-]+)>=', project, re.M)}
    pins = (ROOT / "constraints.txt").read_text().lower().replace("_", "-")
    assert len(needed) > 15
    assert {name for name in needed if f"\n{name}==" not in pins} == set()
