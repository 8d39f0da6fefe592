"""A Ray cluster on one machine, with each node in its own network namespace.

The namespaces are connected only to each other. An empty file system hides the head's
folder from the other nodes. Run as a program, this file starts one node.
"""

import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

ADDRESS = "10.203.0.1:6379"
_HEALTH_CHECKS = {
    "health_check_initial_delay_ms": 1000,
    "health_check_period_ms": 1000,
    "health_check_timeout_ms": 3000,
    "health_check_failure_threshold": 3,
}


class NoNamespacesError(Exception):
    """This user or machine cannot create network namespaces."""


def wait_until(condition, seconds=900):
    """Wait for a condition; the limit only ends a test that hangs."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


def _ip(words):
    done = subprocess.run(["ip", *words.split()], capture_output=True, text=True)
    if done.returncode:
        raise OSError(f"ip {words}: {done.stderr.strip()}")
    return done.stdout


class NamespaceCluster:
    """A head without CPUs, node 0, and up to two nodes of one CPU each."""

    def __init__(self):
        from dfl_unlearn.engine.ray.runtime import _ENVIRONMENT

        self.home = Path(tempfile.mkdtemp(prefix="dfl-ns-", dir="/tmp"))
        self.work = self.home / "work"
        self.work.mkdir()
        self.names = [f"{self.home.name}-{k}" for k in range(3)]
        self.nodes = {}
        self.env = {k: v for k, v in os.environ.items() if not k.startswith("RAY_")}
        self.env |= _ENVIRONMENT | {
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "1",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "RAY_TMPDIR": str(self.home),
            "TMPDIR": str(self.home),
        }

    def __enter__(self):
        try:
            try:
                self._connect()
            except OSError as error:
                raise NoNamespacesError(error) from error
            self.start(0)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        for k, name in reversed(list(enumerate(self.names))):
            with suppress(OSError):
                self.kill(k)
                _ip(f"netns delete {name}")
        shutil.rmtree(self.home, ignore_errors=True)

    def _connect(self):
        head = self.names[0]
        for name in self.names:
            _ip(f"netns add {name}")
            _ip(f"-n {name} link set lo up")
        _ip(f"-n {head} link add eth0 type bridge")
        for k in (1, 2):
            _ip(f"-n {head} link add to{k} type veth peer eth0 netns {self.names[k]}")
            _ip(f"-n {head} link set to{k} master eth0 up")
        for k, name in enumerate(self.names):
            _ip(f"-n {name} address add 10.203.0.{k + 1}/24 dev eth0")
            _ip(f"-n {name} link set eth0 up")

    def routes(self, k):
        return _ip(f"-n {self.names[k]} route").splitlines()

    def start(self, k, *, core=None, **env):
        """Start node k, unless it is running; ``core`` pins it to a processor core."""
        if k in self.nodes:
            return
        hide = 'mount -t tmpfs none "$0" && ' if k else ""
        command = ["sh", "-c", hide + 'cd "$0" && exec "$@"', str(self.home)]
        command += [] if core is None else ["taskset", "-c", str(core)]
        node = self.nodes[k] = subprocess.Popen(
            ["ip", "netns", "exec", self.names[k], *command, sys.executable, __file__],
            env=self.env | {"NODE": str(k)} | env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert any(line == "started\n" for line in node.stdout), f"node {k} failed"

    def kill(self, k):
        """Kill every process of node k."""
        while pids := _ip(f"netns pids {self.names[k]}").split():
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
        if k in self.nodes:
            self.nodes.pop(k).communicate()

    def set_link(self, k, state):
        _ip(f"-n {self.names[0]} link set to{k} {state}")

    def launch(self, *arguments, **env):
        """Start Python on the head, in its working folder."""
        return subprocess.Popen(
            [
                "ip",
                "netns",
                "exec",
                self.names[0],
                sys.executable,
                *map(str, arguments),
            ],
            env=self.env | {"NODE": "0"} | env,
            cwd=self.work,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *arguments, **env):
        """Run Python on the head; return its exit code and its output."""
        driver = self.launch(*arguments, **env)
        output = driver.communicate(timeout=900)[0]
        return driver.returncode, output


def _serve(k):
    """Run node k until standard input closes."""
    import json

    import ray
    from ray.scripts.scripts import start

    from dfl_unlearn.engine.ray.env_var_isolation import without_dashboard

    head = ["--head", "--port=6379", "--include-dashboard=false", "--no-monitor"]
    head += ["--disable-usage-stats", f"--system-config={json.dumps(_HEALTH_CHECKS)}"]
    options = [f"--node-ip-address=10.203.0.{k + 1}", f"--num-cpus={min(k, 1)}"]
    options += [f"--object-store-memory={400 * 2**20}"]
    options += [f"--address={ADDRESS}"] if k else head
    with without_dashboard(ray):  # its process would query cloud metadata addresses
        start.main(options, standalone_mode=False)
    os.write(1, b"\nstarted\n")
    sys.stdin.read()


if __name__ == "__main__":
    _serve(int(os.environ["NODE"]))
