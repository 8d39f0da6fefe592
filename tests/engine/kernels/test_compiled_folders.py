"""The compiled kernel names what keeps its library from being built or loaded."""

import ctypes
import errno
import os
from types import SimpleNamespace

import pytest
from networks import needs_a_compiler

from dfl_unlearn.engine.kernels import compiler
from dfl_unlearn.errors import DependencyError


@pytest.fixture(autouse=True)
def small_source(tmp_path, monkeypatch, no_memory_of_compilers):
    """Something that compiles at once, and no memory of earlier libraries."""
    source = tmp_path / "small.c"
    source.write_text("long room(void) { return 7; }\nvoid train(void) {}\n")
    monkeypatch.setattr(compiler, "_SOURCE", source)
    monkeypatch.setattr(compiler, "cache_folder", lambda: tmp_path / "kept")
    return source


@pytest.fixture
def place(tmp_path, monkeypatch):
    """The folder for temporary files."""
    (found := tmp_path / "tmp").mkdir()
    monkeypatch.setattr("tempfile.tempdir", str(found))
    return found


def forbid_programs(monkeypatch, *places):
    """As on a mount with noexec: files can be written and not be loaded."""
    real = ctypes.CDLL

    def load(path, *arguments):
        if any(str(path).startswith(str(place)) for place in places):
            raise OSError(f"{path}: failed to map segment from shared object")
        return real(path, *arguments)

    monkeypatch.setattr(ctypes, "CDLL", load)


@needs_a_compiler
def test_where_programs_are_forbidden_the_cause_is_named(place, monkeypatch):
    forbid_programs(monkeypatch, place)
    with pytest.raises(DependencyError) as error:
        compiler.load_library("float64")
    message = str(error.value)
    assert str(place) in message
    assert "failed to map segment from shared object" in message
    assert "name one in the environment variable TMPDIR, or use auto" in message
    assert list(place.iterdir()) == []


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT, errno.EROFS])
def test_a_compiler_that_has_no_space_says_so(place, monkeypatch, number):
    asked = []

    def told(command, **surroundings):
        if not surroundings:
            return SimpleNamespace(stdout="")
        asked.append(surroundings["TMPDIR"])
        said = f"as: cannot write /x/cc1.s: {os.strerror(number)}"
        return SimpleNamespace(returncode=1, stderr=said)

    monkeypatch.setattr(compiler, "_run_compiler", told)
    monkeypatch.setattr(compiler, "_compiler_command", lambda: ["cc"])
    with pytest.raises(DependencyError, match=os.strerror(number)):
        compiler.load_library("float64")
    assert [os.path.dirname(folder) for folder in asked] == [str(place)]


@pytest.mark.parametrize(
    ("command", "cause"),
    [
        ("'unclosed", "got none at"),
        ("{tmp}/broken -m64", "Exec format error from"),
    ],
)
def test_a_compiler_that_cannot_run_is_named(tmp_path, monkeypatch, command, cause):
    broken = tmp_path / "broken"
    broken.write_bytes(b"\x7fELF?")
    broken.chmod(0o755)
    monkeypatch.setenv("CC", command.format(tmp=tmp_path))
    with pytest.raises(DependencyError, match=cause):
        compiler.load_library("float64")


@pytest.fixture
def builds(monkeypatch):
    done, build = [], compiler._compile_library
    monkeypatch.setattr(compiler, "_compile_library", lambda *a: done.append(build(*a)))
    return done


@needs_a_compiler
@pytest.mark.parametrize("change", [None, "source", "cut", "shared", "processor"])
def test_the_cache_serves_only_a_whole_library_of_these_sources(
    tmp_path, small_source, builds, no_memory_of_compilers, monkeypatch, change
):
    compiler.load_library("float32")
    (kept,) = (tmp_path / "kept/kernels").iterdir()
    if change == "source":
        small_source.with_suffix(".h").write_text("")
    elif change == "cut":
        kept.write_bytes(kept.read_bytes()[:1000])
    elif change == "shared":
        kept.chmod(0o666)
    elif change == "processor":  # the same command, and the compiler finds more
        told = compiler._run_compiler
        monkeypatch.setattr(
            compiler, "_run_compiler", lambda c, **k: told([*c, "-DMORE"], **k)
        )
    no_memory_of_compilers()
    assert compiler.load_library("float32").room() == 7
    assert len(builds) == (2 if change else 1)


@needs_a_compiler
def test_a_cache_that_cannot_be_written_is_no_harm(tmp_path):
    (tmp_path / "kept").write_text("a file of the user's")
    assert compiler.load_library("float32").room() == 7
    assert (tmp_path / "kept").read_text() == "a file of the user's"


@needs_a_compiler
@pytest.mark.parametrize(
    ("here", "there", "taken"), [("a", "a", True), ("a", "b", False), ("", "", False)]
)
def test_a_worker_without_a_compiler_takes_the_library_of_a_machine_like_its_own(
    no_memory_of_compilers, monkeypatch, here, there, taken
):
    monkeypatch.setattr(compiler, "_machine", lambda: here)
    compiler.load_library("float32")
    sent = compiler.built_libraries()
    no_memory_of_compilers()
    monkeypatch.setenv("CC", "no-such-compiler")
    monkeypatch.setattr(compiler, "_machine", lambda: there)
    compiler.reuse_prebuilt_libraries(sent)
    assert compiler.is_library_available("float32") is taken
