"""If no node responds, the client's error explains how to start one or where one is running."""

import os
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from meshnet import client
from meshnet.cli.commands import cli
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.settings import paths
from meshnet.settings.command_line import build_parser
from meshnet.settings.core import CORE


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Listen at one of the fallback API paths, as another user's node does, and yield it."""
    path = tmp_path / "root.sock"
    monkeypatch.setattr(client, "list_fallback_api_paths", lambda: [tmp_path / "none.sock", path])
    with socket.socket(socket.AF_UNIX) as node:
        node.bind(str(path))
        node.listen()
        yield path


def get_report_error(path: Path) -> str:
    with pytest.raises(ApiError) as caught:
        Client(path).report()
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_error_explains_how_to_start_a_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "list_fallback_api_paths", list)
    path = tmp_path / "api.sock"
    assert "`meshnet install`" in get_report_error(path)
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(str(path))
    assert "`meshnet install`" in get_report_error(path)


def test_error_names_the_socket_of_another_users_node(
    tmp_path: Path, elsewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours = tmp_path / "api.sock"
    assert f"{elsewhere}: select it with --api" in get_report_error(ours)
    monkeypatch.setattr(os, "access", lambda *_: False)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert f"{elsewhere}: use sudo" in get_report_error(ours)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert "CAP_DAC_OVERRIDE" in get_report_error(ours)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (b"", "closed the connection"),
        (b"SSH-2.0\r\n", "'SSH-2.0"),
        (b"HTTP/1.1 200 OK\r\nContent-Ty", "unterminated"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{}", "truncated"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: " + b"9" * 18 + b"\r\n\r\n", "truncated"),
        (b"HTTP/1.1 200 OK\r\n\r\nhello", "'hello'"),
        (b"HTTP/1.1 503 Busy\r\n\r\n", "Busy"),
    ],
)
def test_incomplete_or_malformed_response_is_an_error(
    tmp_path: Path, response: bytes, expected: str
) -> None:
    def serve() -> None:
        with server.accept()[0] as connection:
            connection.recv(4096)
            connection.sendall(response)

    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path := tmp_path / "api.sock"))
        server.listen()
        (serving := threading.Thread(target=serve)).start()
        assert expected in get_report_error(path)
        serving.join()


@pytest.mark.parametrize("target", ["/v1/a b", "/v1/a\r\nHost:b", "/v1/\u00e4"])
def test_invalid_request_target_is_not_sent(tmp_path: Path, target: str) -> None:
    with pytest.raises(ApiError, match="URL-encode"):
        Client(tmp_path / "api.sock").call("GET", target)


def test_fallback_paths_include_root_and_the_sudo_user(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SUDO_UID", "1000")
    found = [str(path) for path in paths.list_fallback_api_paths()]
    assert found[:2] == ["/run/meshnet/meshnet.sock", "/run/user/1000/meshnet/meshnet.sock"]


def test_user_without_a_name_or_home_has_a_default_state_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in ("HOME", "XDG_STATE_HOME", "XDG_RUNTIME_DIR", "MESHNET_API"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    monkeypatch.setattr(os, "getuid", lambda: 54321)
    assert paths.default_state_dir() == Path("/.local/state/meshnet")


def test_help_explains_how_to_start_a_node() -> None:
    command = CliRunner().invoke(cli, ["--help"]).output
    assert "`meshnet install` as root" in " ".join(command.split())
    assert "python -m" not in " ".join(command.split()), "the Debian package has no `python`"
    quick_start = (
        f"\n  meshnet genkey FILE\n  {sys.executable} -m meshnet.node --key-file FILE --address "
    )
    assert quick_start in build_parser(CORE).format_help()
