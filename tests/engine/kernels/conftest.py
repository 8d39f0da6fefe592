import pytest

from dfl_unlearn.engine.kernels import compiler


@pytest.fixture
def no_memory_of_compilers(monkeypatch):
    """As in a new process; call it to be in one again."""

    def forget():
        monkeypatch.setattr(compiler, "_BUILT", {})
        monkeypatch.setattr(compiler, "FALLBACK_CAUSE", [])
        for known in (
            compiler.compiler_version,
            compiler.load_library,
            compiler.is_library_available,
        ):
            known.cache_clear()

    forget()
    yield forget
    forget()
