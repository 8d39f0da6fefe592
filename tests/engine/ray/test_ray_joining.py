"""A cluster of others is joined with permission, by token, and by its address."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from dfl_unlearn import cli
from dfl_unlearn.engine.config import ExecutionConfig
from dfl_unlearn.engine.ray import runtime
from dfl_unlearn.engine.ray.runtime import ray_session
from dfl_unlearn.errors import InsecureRayError, InvalidArgumentError, ResourceError


def join(address="127.0.0.1:1", *, allow=True):
    with ray_session(1, address=address, allow_remote=allow):
        pass


def test_a_cluster_is_joined_with_permission_only():
    with pytest.raises(InsecureRayError, match="every machine in that cluster can run"):
        join(allow=False)


def test_a_cluster_is_joined_with_a_token_only(monkeypatch, tmp_path):
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    monkeypatch.setenv("RAY_AUTH_TOKEN", "f" * 64)
    with pytest.raises(InsecureRayError, match=r"needs token mode, got .*=disabled"):
        join()
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.delenv("RAY_AUTH_TOKEN")
    monkeypatch.setenv("RAY_AUTH_TOKEN_PATH", str(tmp_path / "none"))
    with pytest.raises(InsecureRayError, match="and no token"):
        join()


def test_nobody_at_the_address_is_said(monkeypatch):
    monkeypatch.setenv("RAY_AUTH_MODE", "token")
    monkeypatch.setenv("RAY_AUTH_TOKEN", "f" * 64)
    monkeypatch.setattr(runtime, "_initialized", lambda ray: False)
    with socket.socket() as silent:  # ours, so that nobody else can be there
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(ResourceError, match=f"no Ray head answers at {address}"):
            join(address)


@pytest.mark.parametrize(
    "address", ["auto", "ray://h:1", "h", "h:x", "h:1/..", "", "a b:1"]
)
def test_an_address_is_host_and_port(address):
    with pytest.raises(InvalidArgumentError, match="ray_address: must be host:port"):
        ExecutionConfig(engine="ray", ray_address=address)
    for good in ("127.0.0.1:6379", "[::1]:6379", "head.example:1"):
        ExecutionConfig(engine="ray", ray_address=good)


def test_the_new_execution_settings_are_checked():
    with pytest.raises(InvalidArgumentError, match="ray_address: must be None with"):
        ExecutionConfig(ray_address="127.0.0.1:6379")
    with pytest.raises(InvalidArgumentError, match="stall_timeout_s: must be"):
        ExecutionConfig(stall_timeout_s=0)


def test_a_file_gives_no_permission_to_join(tmp_path, capsys):
    file = tmp_path / "ring.toml"
    file.write_text(
        'name = "a"\n[topology]\nuse = "ring"\nn = 4\n'
        '[data]\nuse = "gaussian-classes"\n[execution]\nengine = "ray"\n'
        'ray_address = "127.0.0.1:1"\nray_allow_remote = true\n'
    )
    with pytest.raises(SystemExit) as stop:
        cli.main(["run", str(file), "--runs", str(tmp_path)])
    assert stop.value.code == 4
    assert "needs ray_allow_remote=True (--ray-allow-remote)" in capsys.readouterr().err


def test_the_inherited_address_is_joined_only_with_permission(monkeypatch, caplog):
    monkeypatch.setattr(runtime, "_initialized", lambda ray: False)
    monkeypatch.setenv("RAY_ADDRESS", "head.invalid:6379")
    assert runtime._inherited_address(allow_remote=True) == "head.invalid:6379"
    assert runtime._inherited_address(allow_remote=False) is None
    assert "RAY_ADDRESS is ignored" in caplog.text


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow:DeprecationWarning")
def test_the_token_probe_follows_rays_settings_for_tls_and_proxies(
    tmp_path, monkeypatch
):
    import grpc
    from ray._common.tls_utils import generate_self_signed_tls_certs

    class Head(grpc.GenericRpcHandler):
        def service(self, details):
            return grpc.unary_unary_rpc_method_handler(
                lambda _, context: context.abort(grpc.StatusCode.UNAUTHENTICATED, "")
            )

    certificate, key = (text.encode() for text in generate_self_signed_tls_certs())
    with ThreadPoolExecutor(1) as threads, socket.socket() as proxy:
        head = grpc.server(threads, handlers=[Head()])
        plain = head.add_insecure_port("127.0.0.1:0")
        pair = grpc.ssl_server_credentials([(key, certificate)])
        secure = head.add_secure_port("127.0.0.1:0", pair)
        head.start()
        try:
            proxy.bind(("127.0.0.1", 0))  # refuses every connection
            for name in ("no_proxy", "no_grpc_proxy", "grpc_proxy"):
                monkeypatch.delenv(name, raising=False)
            monkeypatch.setenv(
                "https_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}"
            )
            runtime._check_asks_for_token(f"127.0.0.1:{plain}")
            with pytest.raises(ResourceError, match="no Ray head answers"):
                runtime._check_asks_for_token(f"localhost:{secure}")
            monkeypatch.setenv("RAY_USE_TLS", "1")
            with pytest.raises(ResourceError, match="RAY_TLS_CA_CERT: must be a read"):
                runtime._check_asks_for_token(f"localhost:{secure}")
            for name in ("CA_CERT", "SERVER_CERT", "SERVER_KEY"):
                (tmp_path / name).write_bytes(key if "KEY" in name else certificate)
                monkeypatch.setenv(f"RAY_TLS_{name}", str(tmp_path / name))
            runtime._check_asks_for_token(f"localhost:{secure}")
        finally:
            head.stop(0).wait()
