"""The installed node on a host without systemd: a detached process with a PID file."""

import subprocess
import sys
import threading
from pathlib import Path

import pytest

from meshnet.node.install import service

# The main thread exits before the second one, as happens briefly in a killed process.
LINGERING = """
import ctypes, os, threading
threading.Thread(target=lambda: (os.read(0, 1), os._exit(0))).start()
print(flush=True)
ctypes.CDLL(None).pthread_exit(None)
"""


def test_stop_waits_for_the_last_thread_of_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until its last thread exits, the node locks the state that `uninstall` removes."""
    monkeypatch.setattr(service, "PID", tmp_path / "pid")
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", LINGERING], stdin=pipe, stdout=pipe) as node:
        assert node.stdin is not None
        assert node.stdout is not None
        node.stdout.readline()
        (tmp_path / "pid").write_text(f"{node.pid} {service._get_start_time(node.pid)}\n")
        detached = service.DetachedService()
        while detached.is_running:
            pass
        threads = list(Path(f"/proc/{node.pid}/task").iterdir())
        assert len(threads) > 1, "only the main thread has exited"
        monkeypatch.setattr(service, "send_signal", lambda *_: None)
        threading.Timer(0.2, node.stdin.close).start()
        detached.stop()
        assert node.poll() == 0
