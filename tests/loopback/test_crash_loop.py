"""`meshnet status` reports a service that is down, or that keeps being killed and restarted."""

import subprocess
import sys
import time
from pathlib import Path

import pytest

from meshnet import client
from meshnet.errors import ApiError
from meshnet.node.crash_loop import MIN_CRASHES, WINDOW_S, find_crash_troubles


def run_service(directory: Path, *, kill: bool) -> bool:
    """Start a node as a service manager does, and end it. Return whether it reported a loop."""
    api = directory / "api.sock"
    options = "--no-tap", "--listen=127.0.0.1:0", f"--state-dir={directory}/state", f"--api={api}"
    command = "env", f"NOTIFY_SOCKET={directory}/notify", sys.executable, "-m", "meshnet.node"
    with subprocess.Popen([*command, *options]) as process:
        try:
            while not client.Client(api).answers:
                assert process.poll() is None
                time.sleep(0.02)
            return any(
                row["id"] == "process-ends" for row in client.Client(api).report()["troubles"]
            )
        finally:
            (process.kill if kill else process.terminate)()


@pytest.mark.slow
def test_repeated_kills_are_reported_until_an_orderly_restart(tmp_path: Path) -> None:
    assert not any(run_service(tmp_path, kill=True) for _ in range(MIN_CRASHES))
    assert run_service(tmp_path, kill=False)
    assert [path.name for path in tmp_path.iterdir()] == ["state"]


def test_old_crashes_are_not_reported() -> None:
    assert not find_crash_troubles([time.time() - WINDOW_S - 1] * MIN_CRASHES)


def test_missing_node_of_an_installed_service_is_not_to_be_installed_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "SERVICE_API", tmp_path / "api.sock")
    monkeypatch.setattr(client, "SERVICE_UNIT", tmp_path / "unit")
    monkeypatch.setattr(client, "list_fallback_api_paths", list)
    for remedy in ("meshnet install", "systemctl status meshnet"):
        with pytest.raises(ApiError, match=remedy):
            client.Client(tmp_path / "api.sock").report()
        (tmp_path / "unit").touch()
