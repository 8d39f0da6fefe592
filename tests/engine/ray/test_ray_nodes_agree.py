"""Nodes get the user's modules, and are refused if they would compute differently."""

import sys

import pytest

from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.platform_fingerprint import (
    check_matches_driver,
    describe_machine,
)
from dfl_unlearn.engine.ray import user_modules
from dfl_unlearn.engine.ray.auto_backend import Auto
from dfl_unlearn.errors import ResourceError


def test_every_difference_from_the_driver_is_named_with_its_remedy():
    here = describe_machine(with_compiler=True)
    check_matches_driver(here)
    remedies = {}
    for name in here:
        with pytest.raises(ResourceError, match=f"{name} must be .* 'other'") as error:
            check_matches_driver(here | {name: "other"})
        remedies[name] = str(error.value).rpartition("; ")[2]
    for name in ("dfl_unlearn", "source of dfl_unlearn", "torch", "C compiler"):
        assert remedies[name].startswith("install the same version")
    for name in ("processor", "checksum of test computations"):
        assert "same machine type" in remedies[name]


def test_only_the_modules_that_the_program_imports_are_sent(tmp_path, monkeypatch):
    for name, text in {
        "script.py": "import json, numpy, dfl_unlearn, own_first, own_built, own_none",
        "own_first.py": "def later():\n    from own_package.part import x",
        "own_package/part.py": "from . import other\nimport own_second",
        "own_second.py": "",
        "own_built/__init__.py": "",
        "own_built/fast.so": "",
        "own_unrelated.py": "",
    }.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    script = type(sys)("__main__")
    script.__file__ = str(tmp_path / "script.py")
    program = type(sys)("sys")
    program.modules = {"__main__": script}
    program.stdlib_module_names = sys.stdlib_module_names
    monkeypatch.setattr(user_modules, "sys", program)
    wanted = ("own_first.py", "own_package", "own_second.py")
    paths = [str(tmp_path / name) for name in wanted]
    assert user_modules.user_runtime_env() == {"py_modules": paths}
    monkeypatch.setenv(user_modules._JOB, '{"runtime_env": {"py_modules": ["a"]}}')
    assert user_modules.user_runtime_env() == {}


def test_auto_is_limited_by_the_cores_of_the_driver_only_without_a_cluster():
    asked = {"engine": "auto", "workers": 1000}
    joined = ExecutionConfig(**asked, ray_address="head:1", ray_allow_remote=True)
    assert Auto(joined)._execution.workers == 1000
    assert Auto(ExecutionConfig(**asked))._execution.workers < 1000
