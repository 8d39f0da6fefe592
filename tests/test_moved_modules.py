"""Old import paths lead to the modules that moved, and load nothing twice."""

import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
from dfl_unlearn._moved import MOVED

import dfl_unlearn

ROOT = Path(dfl_unlearn.__file__).parent
PRELOAD = "dfl_unlearn.experiment.sweeps.worker_preload"  # importing it freezes the GC


@pytest.mark.long
def test_every_old_path_gives_the_module_or_name_that_moved():
    for old, new in MOVED.items():
        module, _, name = old.partition(":")
        if new == PRELOAD:
            continue
        target = import_module(new)
        assert target.__spec__.name == new  # the final path, not another alias
        if old.endswith(".*"):
            assert import_module(old.removesuffix(".*")).__path__ == []
        elif not name:
            assert import_module(old) is target
        else:
            keys = vars(target) if name == "*" else [name]
            ours = [key for key in keys if key[0].isupper() or key == name]
            assert ours
            for key in ours:
                assert getattr(import_module(module), key) is getattr(target, key)


def test_no_old_path_hides_a_file_of_the_package():
    paths = [ROOT.parent / old.removesuffix(".*").replace(".", "/") for old in MOVED]
    hidden = [
        p for p in paths if (p / "__init__.py").exists() or Path(f"{p}.py").exists()
    ]
    assert hidden == []


def test_an_unlisted_module_of_a_moved_package_is_loaded_once():
    old = "dfl_unlearn.engine.backends.block_assignment"
    assert old not in MOVED
    assert import_module(old) is import_module(
        "dfl_unlearn.engine.ray.block_assignment"
    )
    ours = [m for name, m in sys.modules.items() if name.startswith("dfl_unlearn.")]
    files = [vars(m)["__file__"] for m in set(ours) if "__file__" in vars(m)]
    assert len(files) == len(set(files))


def test_a_package_that_was_split_gives_each_of_its_modules():
    from dfl_unlearn.store import folder, table

    assert folder.__name__ == "dfl_unlearn.simulation.folder.run_folder"
    assert table.__name__ == "dfl_unlearn.evaluation.tables.metric_table"


def test_a_moved_package_gives_its_names():
    names = {}
    exec("from dfl_unlearn.plots import *", names)
    assert names["plot"] is dfl_unlearn.plot
    assert dfl_unlearn.sweeps.Sweep is dfl_unlearn.Sweep


def test_what_never_existed_is_not_found():
    assert find_spec("dfl_unlearn.plots.nothing") is None
    with pytest.raises(ImportError):
        from dfl_unlearn.plots import nothing
    with pytest.raises(ImportError):
        from dfl_unlearn.simulation.trained_run import nothing  # noqa: F401
