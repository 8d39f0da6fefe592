"""What documents and recipes use is imported from the top of the package."""

import ast
import pkgutil
from importlib import import_module

import pytest
from test_docs import DOCUMENTS, ROOT, blocks

import dfl_unlearn

# Names that say nothing without their module (``forget``, ``train``, ``descend``).
BELOW = (
    "dfl_unlearn.accounting.mechanisms.SampledGaussianMechanism",
    "dfl_unlearn.accounting.rdp.rdp_curve_of",
    "dfl_unlearn.errors.",
    "dfl_unlearn.graph.",
    "dfl_unlearn.language.",
    "dfl_unlearn.reporting.plots.registry.plots",
    # For authors of methods for one model:
    "dfl_unlearn.data.batch.TensorBatch",
    "dfl_unlearn.unlearning.contracts.LocalOutcome",
    "dfl_unlearn.unlearning.contracts.LocalTask",
    "dfl_unlearn.unlearning.contracts.TaskPart",
    "dfl_unlearn.unlearning.single_model.",
)


def imports(code):
    """Module, name there and name here of all that code takes from the package."""
    return [
        (node.module, alias.name, alias.asname or alias.name)
        for node in ast.walk(ast.parse(code))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("dfl_unlearn")
        for alias in node.names
    ]


def not_from_the_top(code):
    used = {f"{module}.{name}" for module, name, _ in imports(code)}
    top = {f"dfl_unlearn.{name}" for name in dfl_unlearn.__all__}
    return {name for name in used - top if not name.startswith(BELOW)}


@pytest.mark.parametrize(
    "path",
    [*DOCUMENTS, *sorted((ROOT / "examples").glob("*.py"))],
    ids=lambda p: str(p.relative_to(ROOT)),
)
def test_documents_and_recipes_import_from_the_top(path):
    if path.suffix == ".py":
        code = path.read_text()
    else:
        code = "".join((blocks(path, "python") | blocks(path, "py")).values())
    assert not_from_the_top(code) == set()


def test_a_deep_import_and_an_unknown_name_are_found():
    assert not_from_the_top("from dfl_unlearn.data.peer_data import PeerData")
    assert not_from_the_top("from dfl_unlearn import PeerDate")


def test_programs_get_what_type_checkers_are_told():
    told = imports((ROOT / "dfl_unlearn" / "__init__.py").read_text())
    assert {here for _, _, here in told} == set(dfl_unlearn._HOMES)
    for module, there, here in told:
        assert getattr(dfl_unlearn, here) is getattr(import_module(module), there)


def test_no_name_is_replaced_when_a_module_of_that_name_is_imported():
    modules = {module.name for module in pkgutil.iter_modules(dfl_unlearn.__path__)}
    assert "tracing" in modules
    assert modules.isdisjoint(dfl_unlearn.__all__)
