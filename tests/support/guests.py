"""Runs tests under a second kernel, and replays their reports as if the tests were local.

The tiers `uml` and `vm` boot the guests. Do not use xdist with them, as each worker would run all
the tests.
"""

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

SHARE_VARIABLE = "GUEST_SHARE"
"""The environment variable, set only in a guest, that names the directory shared with the host."""
IS_GUEST = SHARE_VARIABLE in os.environ
_REPORTS = "reports"
_POLL_S = 0.1
_LAST_LINES = 40


class Guest:
    """A running guest.

    In the shared directory, ``console`` receives the output of the guest's command, and ``status``
    its exit status.
    """

    def __init__(self, process: subprocess.Popen[bytes], share: Path) -> None:
        self.process = process
        self.share = share
        self._offset = 0
        self._reports: dict[str, list[pytest.TestReport]] = defaultdict(list)
        self._has_failed = False

    def read_status(self) -> int | None:
        """Return the command's exit status, or None if the command has not finished."""
        status = self.share / "status"
        return int(status.read_text(encoding="ascii")) if status.exists() else None

    def read_last_lines(self) -> str:
        """Return the end of the kernel's log and of the command's output."""
        logs = [log for name in ("kernel", "console") if (log := self.share / name).exists()]
        texts = (log.read_text(encoding="utf-8", errors="replace") for log in logs)
        return "\n".join(line for text in texts for line in text.splitlines()[-_LAST_LINES:])

    def replay(self, item: pytest.Item, hang_timeout_s: float) -> None:
        """Report the guest's results for a test, or a failure if the guest exits or hangs."""
        item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
        for report in self._wait_for_reports(item, hang_timeout_s):
            item.ihook.pytest_runtest_logreport(report=report)
        item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)

    def _wait_for_reports(self, item: pytest.Item, timeout_s: float) -> Iterator[pytest.TestReport]:
        reports, deadline = self._reports[item.nodeid], time.monotonic() + timeout_s
        while reports or not self._has_failed:
            if reports:
                yield (report := reports.pop(0))
                if report.when == "teardown":
                    return
                continue
            has_exited = self.process.poll() is not None  # Its last reports precede its exit.
            if self._read_reports():
                deadline = time.monotonic() + timeout_s
            else:
                self._has_failed = has_exited or time.monotonic() > deadline
                time.sleep(_POLL_S)
        text = f"the guest exited or hung; console:\n{self.read_last_lines()}"
        yield pytest.TestReport(item.nodeid, item.location, {}, "failed", text, "call")

    def _read_reports(self) -> bool:
        """Queue the reports that have arrived; return True if there are any."""
        path = self.share / _REPORTS
        lines = path.read_bytes()[self._offset :] if path.exists() else b""
        complete = lines[: lines.rfind(b"\n") + 1]
        self._offset += len(complete)
        for line in complete.splitlines():
            report = pytest.TestReport._from_json(json.loads(line))
            self._reports[report.nodeid].append(report)
        return bool(complete)


def build_pytest_command(items: Iterable[pytest.Item], timeout_s: int, *options: str) -> list[str]:
    """Return the command with which a guest runs these tests."""
    command = [sys.executable, "-m", "pytest", "--color=no", f"--timeout={timeout_s}", *options]
    command += ["--disable-plugin-autoload", "-ppytest_timeout", "-pno:cacheprovider"]
    command += ["-oaddopts=--import-mode=importlib"]  # The others need plugins.
    return [*command, *(item.nodeid for item in items)]


def send_report(report: pytest.TestReport) -> None:
    """Append a test report to the shared file that the host reads. Call it only in a guest."""
    with Path(os.environ[SHARE_VARIABLE], _REPORTS).open("a", encoding="utf-8") as reports:
        reports.write(json.dumps(report._to_json()) + "\n")


def stream_console(guest: Guest) -> int:
    """Print the output of a guest's command until the guest exits; return the command's status."""
    with (guest.share / "console").open("rb") as console:
        has_exited = False
        while not has_exited:
            has_exited = guest.process.poll() is not None
            sys.stdout.buffer.write(console.read())
            sys.stdout.flush()
            time.sleep(_POLL_S)
    if (status := guest.read_status()) is None:
        sys.stderr.write(f"the guest did not finish:\n{guest.read_last_lines()}\n")
    return 1 if status is None else status
