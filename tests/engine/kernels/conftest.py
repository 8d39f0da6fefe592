import pytest

from dfl_unlearn.engine.kernels import compiler


@pytest.fixture
def no_memory_of_compilers(monkeypatch):
    """As in a new process; call it to be in one again."""

    def forget():
        monkeypatch.setattr(compiler, "_BUILT", {})
        for known in (compiler.compiler, compiler.library, compiler.is_at_hand):
            known.cache_clear()

    forget()
    yield forget
    forget()
