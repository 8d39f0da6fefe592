"""No test relies on an import path that the collection of another folder adds."""

import re
import subprocess
import sys
from importlib.machinery import PathFinder
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
# As conftest.py sets it.
ON_THE_PATH = ("", "support", "engine", "evaluation", "reporting", "unlearning")


def modules_in(folder):
    return {path.stem for path in folder.iterdir()}


def foreign_imports(root):
    """The imports of test helpers that lie neither beside a file nor on the path."""
    files = sorted(root.rglob("*.py"))
    helpers = {path.stem for path in files} | {path.parent.name for path in files}
    helpers -= {root.name}.union(*(modules_in(root / part) for part in ON_THE_PATH))
    for path in files:
        source = path.read_text()
        if "sys.path" not in source:  # otherwise it extends the path itself
            imported = re.findall(r"^ *(?:from|import) (\w+)", source, re.MULTILINE)
            for name in helpers.intersection(imported) - modules_in(path.parent):
                if not is_installed(name):
                    yield path.name, name


def is_installed(name):
    outside = [entry for entry in sys.path if not Path(entry).is_relative_to(TESTS)]
    return PathFinder.find_spec(name, outside) is not None


def test_every_folder_finds_its_helpers_alone():
    assert list(foreign_imports(TESTS)) == []


@pytest.mark.long
def test_the_program_of_the_chaos_tests_finds_its_helpers_without_pytest():
    """The tests that start it run only before a release."""
    program = TESTS / "chaos" / "ray_program.py"
    code = f"import runpy; runpy.run_path({str(program)!r})"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


def test_an_import_from_a_sibling_folder_is_found(tmp_path):
    for part in (*ON_THE_PATH[1:], "one", "other"):
        (tmp_path / part).mkdir()
    (tmp_path / "one/test_first.py").write_text("import test_second")
    (tmp_path / "other/test_second.py").write_text("")
    (tmp_path / "other/test_third.py").write_text("import test_second")
    assert list(foreign_imports(tmp_path)) == [("test_first.py", "test_second")]
