import subprocess
import sys
from unittest.mock import Mock

import psutil
import pytest

from dfl_unlearn.engine.ray import runtime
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
