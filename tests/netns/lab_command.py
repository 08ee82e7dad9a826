"""Runs `meshnet lab run` in the background, for tests that control it through `meshnet lab`."""

import contextlib
import json
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import cast

from meshnet.cli.lab.control import LabStatus
from netns.tools import MESHNET, environment, wait_until

READY_TIMEOUT_S = 60.0


class LabCommand:
    """A `meshnet lab run` subprocess with its own temporary directory."""

    def __init__(self, scratch: Path, *options: str, inside: Sequence[str] = ()) -> None:
        """Start the lab. ``inside`` is a command prefix, such as `unshare` with its options."""
        self.scratch = scratch
        self.output = scratch / "output"
        self._environment = {**environment(), "TMPDIR": str(scratch)}
        with self.output.open("ab") as file:
            self.process = subprocess.Popen(
                [*inside, *MESHNET, "lab", "run", *options],
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env=self._environment,
            )

    def wait_ready(self) -> None:
        wait_until(self._is_ready, READY_TIMEOUT_S, "the lab is ready")

    def _is_ready(self) -> bool:
        output = self.output.read_text()
        assert self.process.poll() is None, output
        return "Ctrl-C" in output

    def meshnet(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a ``meshnet`` command in the lab's environment, as if from another terminal."""
        return subprocess.run(
            [*MESHNET, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
            env=self._environment,
        )

    def control(self, *arguments: str) -> str:
        """Run a ``meshnet lab`` subcommand, assert that it succeeds, and return its stdout."""
        result = self.meshnet("lab", *arguments)
        assert (result.returncode, result.stderr) == (0, ""), result
        return result.stdout

    def status(self) -> LabStatus:
        return cast(LabStatus, json.loads(self.control("status", "--json")))

    def stop(self) -> None:
        """Stop the lab with SIGTERM, and kill it if it has not exited after 20 s."""
        self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(20)
        self.process.kill()
        self.process.wait()


@contextlib.contextmanager
def lab_command(scratch: Path, *options: str, inside: Sequence[str] = ()) -> Iterator[LabCommand]:
    """Start a lab, wait until it is ready, and stop it when the block exits."""
    lab = LabCommand(scratch, *options, inside=inside)
    try:
        lab.wait_ready()
        yield lab
        assert "Traceback" not in lab.output.read_text()
    finally:
        lab.stop()
