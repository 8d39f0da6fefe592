"""Only its record looks up the optional members of a trainer, method or protocol."""

import ast
import re
from inspect import getdoc
from pathlib import Path

import pytest

import dfl_unlearn
from dfl_unlearn._core.hooks import Hook
from dfl_unlearn.engine.trainers.support import TrainerSupport
from dfl_unlearn.unlearning.single_model.support import MethodSupport
from dfl_unlearn.unlearning.support import ProtocolSupport

ROOT = Path(dfl_unlearn.__file__).parent
RECORDS = {
    "engine/trainers/support.py": TrainerSupport,
    "unlearning/single_model/support.py": MethodSupport,
    "unlearning/support.py": ProtocolSupport,
}
# The variables that hold one of the three.
HOLDER = re.compile(r"(.*[._])?(trainer|method|protocol|objective)|self\.(base|how)")
# These lie in layers below the record, which they cannot import.
BELOW = {
    ("_core/tuning_record.py", "_ATTRIBUTE"),  # the package's own mark
    ("_core/unlearners.py", "network_settings"),
    ("_core/unlearners.py", "network_settings_by_name_only"),
    ("engine/record/plan.py", "name"),
    ("engine/record/plan.py", "needs"),
    ("engine/record/plan.py", "supports"),
}
# Other objects have a member of the same name as a hook.
NAMESAKES = {("engine/config.py", "trusted")}  # of local steps


def hooks(record):
    return {name for name, x in vars(record).items() if isinstance(x, Hook)}


HOOKS = {"supports", "uses", "kinds", "needs", "reads", "claim", "numbers"}
HOOKS |= {"network_settings_by_name_only"}.union(*map(hooks, RECORDS.values()))


def probes(code):
    """The names that are looked up on a holder, and hooks on any object."""
    for node in ast.walk(ast.parse(code)):
        function = isinstance(node, ast.Call) and ast.unparse(node.func)
        if function in ("getattr", "hasattr", "declared_name", "declared_names"):
            holder, name = (ast.unparse(x).strip("'") for x in node.args[:2])
            may_lack = function != "getattr" or len(node.args) == 3
            is_hook = isinstance(node.args[1], ast.Constant) and name in HOOKS
            if may_lack and (HOLDER.fullmatch(holder) or is_hook):
                yield name


def test_only_the_records_probe_their_contracts():
    files = {path.relative_to(ROOT).as_posix() for path in ROOT.rglob("*.py")}
    found = {
        (file, name)
        for file in files - RECORDS.keys()
        if not file.startswith("migrations/")  # it reads the objects of old releases
        for name in probes((ROOT / file).read_text())
    }
    assert found == BELOW | NAMESAKES


@pytest.mark.parametrize(
    ("code", "found"),
    [
        ('getattr(run.config.trainer, "novel", None)', ["novel"]),
        ("hasattr(self._method, name)", ["name"]),
        ('getattr(anything, "combine", None)', ["combine"]),
        ("getattr(protocol, field.name)", []),
    ],
)
def test_a_probe_is_found_by_its_holder_or_by_its_name(code, found):
    assert list(probes(code)) == found


@pytest.mark.parametrize("record", RECORDS.values())
def test_the_docstring_of_a_record_lists_every_hook(record):
    assert hooks(record) <= set(re.findall(r"``(\w+)", getdoc(record)))
