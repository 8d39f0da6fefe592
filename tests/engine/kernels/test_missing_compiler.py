"""Without a C compiler, ``auto`` trains with another kernel and says so once."""

import pytest

from dfl_unlearn.engine.kernels import compiler


@pytest.mark.parametrize("command", ["no-such-compiler", "false"])
def test_one_warning_gives_the_cause_the_cost_and_the_remedy(
    command, no_memory_of_compilers, monkeypatch, caplog
):
    monkeypatch.setenv("CC", command)
    for dtype in ("float32", "float64", "float32"):
        assert not compiler.is_library_available(dtype)
    [said] = caplog.records
    assert said.levelname == "WARNING"
    for part in (repr(command), "times as long", "gcc or clang", "variable CC"):
        assert part in said.message
    assert "use auto" not in said.message
