"""Responses from other hosts are untrusted, and are sanitised before they reach the terminal."""

import json
import socket
import threading
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from meshnet.cli.commands import cli
from meshnet.errors import ApiError


def asked(path: Path, answer: Any, *words: str) -> Any:
    """Run a CLI command against a fake API server that returns the given response."""
    body = answer if isinstance(answer, bytes) else json.dumps(answer).encode()
    head = "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nMeshnet-Host: other\r\n"
    head += f"Content-Length: {len(body)}\r\n\r\n"

    def serve() -> None:
        connection, _ = listener.accept()
        with connection:
            connection.recv(4096)
            connection.sendall(head.encode() + body)

    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()
        server = threading.Thread(target=serve)
        server.start()
        done = CliRunner().invoke(cli, [*words, "--api", str(path), "--host", "other"])
        server.join()
    return done


@pytest.mark.parametrize("answer", [{}, [], {"peers": 3}, b"[" * 100_000], ids=range(4))
def test_malformed_report_raises_a_one_line_error(answer: Any, tmp_path: Path) -> None:
    done = asked(tmp_path / "api.sock", answer, "status")
    assert isinstance(done.exception, ApiError)
    assert "\n" not in str(done.exception)


def test_control_characters_are_stripped(tmp_path: Path) -> None:
    done = asked(tmp_path / "api.sock", {"a\x07": ["\x1b[2Jb"]}, "report")
    assert json.loads(done.stdout) == {"a ": [" [2Jb"]}
