"""A node process survives descriptor exhaustion, invalid configuration and rapid reloads."""

import contextlib
import resource
import signal
import socket
import subprocess
import time
from functools import partial
from pathlib import Path

import pytest

from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.report import Report
from support import polling
from support.matrix import deep_only
from support.node_process import environment, node_command


def try_get_report(client: Client) -> Report | None:
    with contextlib.suppress(ApiError):
        return client.report()
    return None


until = partial(polling.block_until, timeout_s=15.0)


@pytest.mark.slow
def test_descriptor_exhaustion_by_idle_connections_does_not_crash_the_node(tmp_path: Path) -> None:
    max_files = 40

    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    command = node_command(tmp_path, "--open", "--listen", ":0")
    log = tmp_path / "log"
    with log.open("wb") as out:
        process = subprocess.Popen(command, stderr=out, env=environment(), preexec_fn=limit)
    client = Client(tmp_path / "api.sock")
    try:
        until(lambda: try_get_report(client))
        port = int(client.report()["listen"].rpartition(":")[2])
        with contextlib.ExitStack() as stack:
            # Use distinct source addresses, because connections are limited per source.
            for number in range(max_files + 10):
                connection = stack.enter_context(socket.socket())
                connection.bind((f"127.0.1.{number + 1}", 0))
                connection.connect(("127.0.0.1", port))
            until(lambda: b"cannot be listed" in log.read_bytes() or process.poll() is not None)
            assert process.poll() is None, log.read_text()
        until(lambda: try_get_report(client))
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(10)
    assert process.returncode == 0, log.read_text()


def test_reloading_an_unusable_file_does_not_crash_the_node(tmp_path: Path) -> None:
    file, log = tmp_path / "meshnet.toml", tmp_path / "log"
    file.write_text("")
    with log.open("wb") as out:
        command = node_command(tmp_path, "--config", str(file))
        process = subprocess.Popen(command, stderr=out, env=environment())
    try:
        until(lambda: try_get_report(Client(tmp_path / "api.sock")))
        for number, text in enumerate(('password-file = "a\\u0000"', "mtu = [" * 5000), start=1):
            file.write_text(text)
            process.send_signal(signal.SIGHUP)
            while log.read_text().count("reload refused") < number and process.poll() is None:
                time.sleep(0.02)
        assert process.poll() is None, log.read_text()
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(10)
    assert process.returncode == 0, log.read_text()


@deep_only
def test_host_addresses_are_announced_again_after_rapid_reloads(tmp_path: Path) -> None:
    file = tmp_path / "meshnet.toml"
    file.write_text("")
    command = node_command(tmp_path, "--open", "--listen", ":0", "--config", str(file))
    process = subprocess.Popen(command, stderr=subprocess.DEVNULL, env=environment())
    client = Client(tmp_path / "api.sock")
    try:
        until(lambda: (report := try_get_report(client)) and report["addresses"])
        before = client.report()["addresses"]
        # Both reloads happen within one address polling interval.
        for text in ('advertise = "192.0.2.1"', ""):
            file.write_text(text)
            client.reload()
            assert client.report()["addresses"] != before
        until(lambda: client.report()["addresses"] == before)
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(10)
