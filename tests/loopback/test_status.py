"""Tests of `--status-addr` and `--metrics`, as an unauthenticated TCP client sees them."""

import asyncio
import http.client
import json
import socket
import subprocess
from pathlib import Path

import pytest

from meshnet.client import Client
from meshnet.errors import ListenError
from meshnet.features.status.pages import build_status_routes, format_status
from meshnet.http.messages import Request
from meshnet.node.run import run as run_node
from meshnet.testing import MemoryPort
from support.local_mesh import local_mesh
from support.node_process import LOCAL, environment, get, node, node_command
from support.settings import parse_options

PSK = bytes(32)


@pytest.mark.slow
def test_status_pages_are_served_without_authentication(tmp_path: Path) -> None:
    with node(tmp_path, "--nickname", "here", "--status-addr", LOCAL) as served:
        at = served["status"]
        status, kind, body = get(at, "/v1/report")
        assert (status, kind) == (200, "application/json")
        assert json.loads(body)["nickname"] == "here"
        assert get(at, "/healthz") == (200, "text/plain; charset=utf-8", "ok\n")
        status, kind, body = get(at, "/")
        assert (status, kind) == (200, "text/plain; charset=utf-8")
        assert "(here)" in body
        assert get(at, "/metrics")[0] == 404
        assert get(at, "/v1/targets")[0] == 404
        for path in ("/", "/v1/report"):
            assert get(at, path, Host="shop.example:6784")[0] == 403
            assert get(at, path, Host="localhost:6784")[0] == 200
            assert get(at, path, Host=socket.gethostname())[0] == 200


@pytest.mark.slow
def test_status_pages_on_another_address_than_loopback_answer_any_name(tmp_path: Path) -> None:
    with node(tmp_path, "--status-addr", "0.0.0.0:0") as served:
        at = served["status"].replace("0.0.0.0", "127.0.0.1")
        assert get(at, "/v1/report", Host="node-7.corp.example")[0] == 200


@pytest.mark.slow
def test_suspicious_password_is_reported_in_log_report_and_reload(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with log.open("wb") as out:
        command = node_command(tmp_path, "--password", "s3cret ")
        process = subprocess.Popen(command, stderr=out, env=environment())
    try:
        while "node started" not in log.read_text():
            assert process.poll() is None, log.read_text()
        client = Client(tmp_path / "api.sock")
        [warning] = client.report()["warnings"]
        assert "trailing whitespace" in warning
        assert warning in log.read_text()
        assert client.reload()["warnings"] == [warning]
    finally:
        process.terminate()
        process.wait(10)


@pytest.mark.slow
def test_status_server_is_read_only(tmp_path: Path) -> None:
    with node(tmp_path, "--status-addr", LOCAL) as served:
        for path in ("/v1/connect?peer=a", "/v1/forget?peer=a", "/v1/ping?peer=a"):
            connection = http.client.HTTPConnection(served["status"], timeout=10)
            connection.request("POST", path)
            assert connection.getresponse().status == 404
            connection.close()


@pytest.mark.slow
def test_metrics_server_has_the_health_check_but_not_the_report(tmp_path: Path) -> None:
    with node(tmp_path, "--metrics", LOCAL) as served:
        assert get(served["metrics"], "/healthz")[0] == 200
        assert get(served["metrics"], "/v1/report")[0] == 404


@pytest.mark.slow
def test_status_and_metrics_can_share_an_address(tmp_path: Path) -> None:
    options = ["--status-addr", LOCAL, "--metrics", LOCAL]
    with node(tmp_path, *options) as served:
        assert served["status"] == served["metrics"]
        assert get(served["status"], "/healthz")[0] == 200
        assert "meshnet_ready 1.0" in get(served["metrics"], "/metrics")[2]


def test_health_check_fails_after_the_tap_closes() -> None:
    async def test() -> None:
        port = MemoryPort()
        async with local_mesh(port=port, psk=PSK) as mesh:
            healthz = build_status_routes(mesh, mesh.report)["GET", "/healthz"]
            request = Request("GET", "/healthz", {}, "")
            assert (await healthz(request)).status == 200
            port.close_host()
            with pytest.raises(Exception, match="the host's side is closed"):
                await asyncio.wait_for(mesh.wait_failed(), 5)
            assert (await healthz(request)).status == 503
        port.close()

    asyncio.run(test())


def test_status_text_lists_each_connection_with_its_reason() -> None:
    async def test() -> None:
        with socket.socket() as bound:
            bound.bind(("127.0.0.1", 0))
            peer = f"127.0.0.1:{bound.getsockname()[1]}"
            async with local_mesh(peer, psk=PSK) as mesh:
                while not mesh.report()["connections"][0]["reason"]:
                    await asyncio.sleep(0.01)
                text = format_status(mesh.report())
                assert "1 retrying" in text
                assert f"{peer} retrying Connection refused" in text

    asyncio.run(asyncio.wait_for(test(), 30))


@pytest.mark.parametrize("option", ["--status-addr", "--metrics"])
def test_port_in_use_error_names_the_option(tmp_path: Path, option: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as user:
        options = [option, f"127.0.0.1:{user.getsockname()[1]}"]
        config = parse_options(node_command(tmp_path, *options)[3:], {})
        with pytest.raises(ListenError, match=f"in use.*{option}"):
            asyncio.run(run_node(config, lambda: config))
    assert not (tmp_path / "api.sock").exists()


@pytest.mark.parametrize("option", ["--listen", "--status-addr", "--metrics"])
@pytest.mark.parametrize("address", ["192.0.2.1:0", "[fe80::1%nodevice]:0"])
def test_unavailable_address_error_names_the_option(
    tmp_path: Path, option: str, address: str
) -> None:
    config = parse_options(node_command(tmp_path, "--open", option, address)[3:], {})
    with pytest.raises(ListenError, match=option):
        asyncio.run(run_node(config, lambda: config))


@pytest.mark.slow
def test_misspelt_variables_are_logged_in_one_line(tmp_path: Path) -> None:
    process = subprocess.Popen(
        node_command(tmp_path),
        stderr=subprocess.PIPE,
        text=True,
        env={**environment(), "MESHNET_NIKNAME": "x", "MESHNET_PORT": "tcp://10.0.0.1:6783"},
    )
    assert process.stderr is not None
    lines = [process.stderr.readline() for _ in range(3)]
    process.terminate()
    process.communicate(timeout=10)
    [warning] = [line for line in lines if "variables ignored" in line]
    assert 'text="MESHNET_NIKNAME (did you mean MESHNET_NICKNAME?)"' in warning
