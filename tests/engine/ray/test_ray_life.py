import gc
import signal
import subprocess
import sys
from contextlib import suppress
from unittest.mock import Mock

import psutil
import pytest
from namespace_cluster import wait_until
from ray_jobs import daemon

from dfl_unlearn._core.graceful_shutdown import StoppedError, raise_on_signals
from dfl_unlearn.engine.ray import runtime
from dfl_unlearn.engine.ray.health_and_shutdown import _is_running
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.errors import ResourceError


def waiting():
    """A process of the user's, which ends when its input is closed."""
    command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    return subprocess.Popen(command, stdin=subprocess.PIPE)


@pytest.mark.ray
def test_ray_ends_its_own_processes_and_none_of_the_users():
    with waiting() as earlier:
        others = set(psutil.Process().children(recursive=True))
        with ray_session(1):
            rays = set(psutil.Process().children(recursive=True)) - others
            later = waiting()
        with later:
            assert (earlier.poll(), later.poll()) == (None, None)
            assert rays
            assert rays.isdisjoint(psutil.Process().children(recursive=True))


@pytest.fixture
def after_raylet_start(monkeypatch):
    """Call a function inside ``ray.init``, and check that nothing of Ray remains."""
    import_ray, make_folder = runtime._import_ray, runtime.make_socket_folder
    others, homes = set(psutil.Process().children(recursive=True)), []

    def recorded_folder(*args, **kwargs):
        homes.append(make_folder(*args, **kwargs))
        return homes[-1]

    def call(function):
        def patched_ray():
            ray = import_ray()
            start = ray._private.node.Node.start_raylet

            def start_raylet(*args, **kwargs):
                start(*args, **kwargs)
                function()

            monkeypatch.setattr(ray._private.node.Node, "start_raylet", start_raylet)
            return ray

        monkeypatch.setattr(runtime, "_import_ray", patched_ray)

    monkeypatch.setattr(runtime, "make_socket_folder", recorded_folder)
    yield call
    assert set(psutil.Process().children(recursive=True)) <= others
    assert not sys.modules["ray"].is_initialized()
    assert [home.exists() for home in homes] == [False]


@pytest.mark.matrix(cover=())
@pytest.mark.ray
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_while_ray_starts_stops_the_program(signum, after_raylet_start):
    def send():
        with suppress(BaseException):  # as in a finalizer or a fork handler
            signal.raise_signal(signum)

    after_raylet_start(send)
    with raise_on_signals(), pytest.raises(StoppedError) as stop, ray_session(1):
        pass
    assert stop.value.exit_code == 128 + signum


@pytest.mark.ray
def test_an_aborted_start_leaves_no_process(after_raylet_start):
    started = []

    def has_renamed_agent():
        started[:] = psutil.Process().children(recursive=True)
        with suppress(psutil.NoSuchProcess):
            return any(p.name() == "ray::RuntimeEnvAgent" for p in started)

    def abort():
        wait_until(has_renamed_agent)
        started[:] = [p for p in started if p not in others]
        raise KeyboardInterrupt  # as after a second signal

    others = psutil.Process().children(recursive=True)
    after_raylet_start(abort)
    with pytest.raises(KeyboardInterrupt), ray_session(1):
        pass
    gc.collect()  # a handle that nobody waited for would warn
    assert [p for p in started if _is_running(p)] == []


@pytest.mark.ray
def test_a_start_that_fails_leaves_no_zombie_and_no_warning(after_raylet_start):
    def crash():
        head = daemon("gcs_server")
        head.kill()
        wait_until(lambda: head.status() == psutil.STATUS_ZOMBIE)
        raise RuntimeError("the head has crashed")

    after_raylet_start(crash)
    with pytest.raises(ResourceError, match="has crashed"), ray_session(1):
        pass
    assert "gcs_server" not in [p.name() for p in psutil.Process().children()]
    gc.collect()


@pytest.mark.ray
def test_a_signal_does_not_interrupt_the_shutdown(after_raylet_start):
    def end():
        signal.raise_signal(signal.SIGINT)
        type(session).end(session)

    with raise_on_signals(), pytest.raises(StoppedError), ray_session(1) as session:
        session.end = end


@pytest.mark.parametrize("allow_remote", [False, True])
def test_ray_starts_without_the_process_that_asks_cloud_providers(
    allow_remote, tmp_path, monkeypatch
):
    ray = Mock(is_initialized=lambda: False)
    services = ray._private.services
    server = services.start_api_server

    def launch(*_):
        raise ResourceError(str(services.start_api_server(False, port=1)))

    monkeypatch.setattr(runtime, "_import_ray", lambda: ray)
    monkeypatch.setattr(runtime, "_launch", launch)
    with pytest.raises(ResourceError, match=r"\(None, None\)"):
        runtime._start_session(1, tmp_path, allow_remote=allow_remote)
    server.assert_not_called()
    assert services.start_api_server is server
