"""The demo gives the same results with and without a second process."""

import os
import subprocess
import sys
import textwrap

import pytest

from dfl_unlearn._core.second_process import computed_ahead

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="forks on Linux only")


def run_with_forks(code, folder):
    """Run in a fresh process, since the tests' own may have Ray's threads."""
    start = (
        "from dfl_unlearn._core.second_process import FORK_ALLOWED, computed_ahead\n"
        "FORK_ALLOWED.set(True)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", start + textwrap.dedent(code)],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr


def test_a_library_call_never_forks():
    with computed_ahead(os.getpid) as result:
        assert result() is None


@pytest.mark.long
def test_figures_are_equal_and_failures_leave_the_work_to_the_caller(tmp_path):
    code = """
    import os, signal, sys
    from unittest.mock import patch
    import psutil
    from dfl_unlearn import PeerData, ResultsView, save_figures, simulate
    from dfl_unlearn.reporting import plots

    run = simulate("ring", PeerData.load("digits", peers=4), "logistic", rounds=2)
    def figures():
        with patch.object(plots, "draw", wraps=plots.draw) as draw:
            paths = save_figures(ResultsView.of(run), ".", ["accuracy", "consensus"])
        return draw.call_count, [path.read_bytes() for path in paths]

    drawn_here, files = figures()
    assert drawn_here == 1
    with patch.dict(sys.modules, ray=None):
        assert figures() == (2, files)
    with patch("os.fork", side_effect=OSError):
        assert figures() == (2, files)
    for failing in (lambda: 1 / 0, lambda: os.kill(os.getpid(), signal.SIGKILL)):
        with computed_ahead(failing) as result:
            assert result() is None
    with computed_ahead(signal.pause):
        (child,) = psutil.Process().children()
    assert not child.is_running()
    """
    run_with_forks(code, tmp_path)


@pytest.mark.slow
def test_the_second_process_gives_the_same_examples(tmp_path):
    code = """
    from dfl_unlearn.cli.demo_examples import run_examples

    with computed_ahead(run_examples) as result:
        assert run_examples() == result()
    """
    run_with_forks(code, tmp_path)
