"""Starting and stopping the installed node, with and without systemd."""

import os
import subprocess
from pathlib import Path

import pytest

from meshnet.errors import ApiError
from meshnet.node.install import service


@pytest.mark.parametrize("trap", ["", "trap '' TERM; "])
def test_terminate_waits_until_the_process_has_exited(
    trap: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "_STOP_TIMEOUT_S", 0.2)
    script = f"{trap}echo ready; while :; do sleep 0.01; done"
    with subprocess.Popen(["sh", "-c", script], stdout=subprocess.PIPE) as node:
        assert node.stdout is not None
        assert node.stdout.readline() == b"ready\n"
        assert not service._has_exited(node.pid)
        service._terminate(node.pid)
        assert service._has_exited(node.pid)
    service._terminate(node.pid)  # Terminating an exited process is a no-op.


JOURNAL = """#!/bin/sh
echo 'meshnet.node: --listen :6783: the port is in use'
echo 'meshnet.service: Main process exited, code=exited, status=1/FAILURE'
"""


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """The log of calls to a fake systemctl, which fails the commands in the file `refused`."""
    calls = tmp_path / "calls"
    systemctl = f'#!/bin/sh\necho "$*" >>{calls}\n! grep -q -x -e "$1" {tmp_path}/refused\n'
    networkctl = f'#!/bin/sh\necho "networkctl $*" >>{calls}\n'
    scripts = {"systemctl": systemctl, "journalctl": JOURNAL, "networkctl": networkctl}
    scripts["nmcli"] = networkctl.replace("networkctl", "nmcli")
    for name, script in scripts.items():
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    (tmp_path / "refused").touch()
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(service, "UNIT", tmp_path / "meshnet.service")
    monkeypatch.setattr(service, "STANDBY_UNIT", tmp_path / "standby.service")
    monkeypatch.setattr(service, "NETWORKD", tmp_path / "05-meshnet.network")
    monkeypatch.setattr(service, "NETWORK_MANAGER", tmp_path / "meshnet.conf")
    return calls


def test_systemd_is_reloaded_before_start_and_after_removal(calls: Path) -> None:
    systemd = service.SystemdService()
    systemd.start()
    assert [line.split()[0] for line in calls.read_text().splitlines()] == [
        "daemon-reload",
        "enable",
        "restart",
    ]
    calls.unlink()
    service.UNIT.touch()
    assert systemd.remove() == [service.UNIT]
    assert not service.UNIT.exists()
    disabled, reloaded, _ = calls.read_text().splitlines()
    assert disabled.startswith("disable --now")
    assert reloaded == "daemon-reload"


def test_networkd_is_reloaded_before_start_and_after_removal(
    calls: Path,
) -> None:
    systemd = service.SystemdService()
    assert systemd.has_networkd
    service.NETWORKD.touch()
    calls.unlink()
    systemd.start()
    assert calls.read_text().splitlines()[0] == "networkctl reload"
    assert systemd.remove() == [service.NETWORKD]
    assert calls.read_text().splitlines()[-2] == "networkctl reload"


def test_network_manager_is_reloaded_before_the_devices_exist(calls: Path) -> None:
    service.NETWORK_MANAGER.touch()
    service.SystemdService().start()
    assert calls.read_text().splitlines()[0] == "nmcli general reload conf"


def test_start_failure_reports_the_node_error(calls: Path) -> None:
    calls.with_name("refused").write_text("restart\n")
    with pytest.raises(ApiError) as caught:
        service.SystemdService().start()
    assert str(caught.value).endswith(" start: --listen :6783: the port is in use")
