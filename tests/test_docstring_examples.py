"""Every top-level function and class has an example, and all examples run."""

import doctest
import inspect
from importlib import import_module
from pathlib import Path

import pytest

import dfl_unlearn

ROOT = Path(dfl_unlearn.__file__).parent
WITH_EXAMPLES = [
    ".".join(path.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(
        ".__init__"
    )
    for path in sorted(ROOT.rglob("*.py"))
    if ">>> " in path.read_text()
]

pytestmark = pytest.mark.long


def test_every_top_level_function_and_class_has_an_example():
    values = {name: getattr(dfl_unlearn, name) for name in dfl_unlearn.__all__}
    assert [
        name
        for name, value in values.items()
        if (inspect.isclass(value) or inspect.isroutine(value))
        and ">>> " not in value.__doc__
    ] == []


@pytest.mark.parametrize("module", WITH_EXAMPLES)
def test_the_examples_of_a_module_run(module, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    results = doctest.testmod(import_module(module), verbose=False)
    assert results.attempted > 0
    assert results.failed == 0
