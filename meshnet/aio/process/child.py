"""A child process that dies with its parent, and whose output is forwarded to the log."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import IO

from meshnet.aio import clock
from meshnet.aio.process import heartbeat
from meshnet.core.token_buckets import TokenBuckets

# With PR_SET_PDEATHSIG (prctl(2)), the kernel kills the child when the thread that started it
# exits, even on SIGKILL. The child must set that itself before exec, and then check that its parent
# is still alive. The shim also restores the signal dispositions that Python changed. Importing
# `signal` there would add a third to its run time.
_EXEC_SHIM = """
import ctypes, os, sys
libc = ctypes.CDLL(None)
libc.prctl(1, {0.SIGKILL:d})
for number in ({0.SIGPIPE:d}, {0.SIGXFSZ:d}):
    libc.signal(number, None)  # SIG_DFL
if os.getppid() == int(sys.argv[1]):
    os.execvp(sys.argv[2], sys.argv[2:])
"""
_ENV_PREFIX = "MESHNET_"
# Logging more lines than this would be unreadable, and would delay frames.
LINES_PER_S = 20.0
BURST_LINES = 200
MAX_LINE_BYTES = 2000
# Backpressure: stop reading from a child that exceeds the rate, so that only the child waits.
_PAUSE_S = 0.2
_READ_BYTES = 16 * 1024
# A pipe holds 64 KiB. The limit is needed because another process may still be writing to it.
_MAX_FINAL_READS = 5

_log = logging.getLogger("meshnet")


class ChildProcess(subprocess.Popen[bytes]):
    """A subprocess in its own process group. It must be started from the event loop's thread.

    The separate group shields it from terminal signals. It has no stdin, and inherits only ``fds``.
    ``MESHNET_*`` variables may hold secrets, so it gets only those in ``variables``.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        *,
        fds: Collection[int] = (),
        variables: Mapping[str, str] | None = None,
    ) -> None:
        """Start the command as a child process in its own process group. Raises OSError."""
        inherited = {
            key: value for key, value in os.environ.items() if not key.startswith(_ENV_PREFIX)
        }
        super().__init__(
            [
                sys.executable,
                "-I",
                "-S",
                "-c",
                _EXEC_SHIM.format(signal),
                str(os.getpid()),
                *command,
            ],
            pass_fds=tuple(fds),
            # Python block-buffers its output if that is not a terminal.
            env={"PYTHONUNBUFFERED": "1", **inherited, **(variables or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            process_group=0,
        )
        assert self.stdout is not None, "stdout is a pipe"
        self.is_unresponsive = False
        """True if the child was killed because its heartbeats had ceased."""
        self._output = _OutputLogger(name, self.stdout, self._kill_unresponsive)

    def _kill_unresponsive(self) -> None:
        self.is_unresponsive = True
        self.kill()

    def send_signal(self, sig: int) -> None:
        """Signal the child's whole process group, unless the child has been reaped."""
        if self.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, sig)

    def last_line(self) -> str:
        """Log the remaining output of the exited child, and return its last line."""
        return self._output.close()


class _OutputLogger:
    """Forwards a child's output to the log, line by line and rate-limited.

    It calls ``on_silence`` if a child that has sent a heartbeat writes nothing for too long.
    """

    def __init__(self, name: str, pipe: IO[bytes], on_silence: Callable[[], None]) -> None:
        self._name = name
        self._on_silence = on_silence
        self._watchdog: asyncio.TimerHandle | None = None
        self._pipe = pipe
        self._partial_line = b""
        self._last = ""
        self._bucket = TokenBuckets[str](LINES_PER_S, BURST_LINES)
        self._suppressed = 0
        self._loop = asyncio.get_running_loop()
        self._pause: asyncio.TimerHandle | None = None
        os.set_blocking(pipe.fileno(), False)
        self._loop.add_reader(pipe.fileno(), self._read)

    def close(self) -> str:
        for _ in range(_MAX_FINAL_READS):
            if not self._read():
                break
        if not self._pipe.closed:
            self._close_pipe()
        return self._last

    def _read(self) -> bool:
        """Read and log the child process's available output. Return False if there was none."""
        if self._pipe.closed:
            return False
        try:
            data = os.read(self._pipe.fileno(), _READ_BYTES)
        except BlockingIOError:
            return False
        *lines, self._partial_line = (self._partial_line + data).split(b"\n")
        if self._watchdog is not None or heartbeat.HEARTBEAT in lines:
            self._arm_watchdog(missed=0)
        if len(self._partial_line) > MAX_LINE_BYTES:
            lines.append(self._partial_line)
            self._partial_line = b""
        for number, line in enumerate(lines):
            if not self._write(line):
                self._suppressed += len(lines) - number - 1
                self._last = _decode_line(lines[-1]) or self._last
                self._pause_reading()
                break
        if not data:
            self._close_pipe()
        return bool(data)

    def _arm_watchdog(self, missed: int) -> None:
        """Count intervals instead of elapsed time, so that a stall of this process counts once."""
        if self._watchdog is not None:
            self._watchdog.cancel()
        if missed >= heartbeat.MAX_MISSED:
            self._on_silence()
        else:
            self._watchdog = self._loop.call_later(
                heartbeat.INTERVAL_S, self._arm_watchdog, missed + 1
            )

    def _pause_reading(self) -> None:
        if self._pause is None:
            self._loop.remove_reader(self._pipe.fileno())
            self._pause = self._loop.call_later(_PAUSE_S, self._resume_reading)

    def _resume_reading(self) -> None:
        self._pause = None
        self._loop.add_reader(self._pipe.fileno(), self._read)

    def _close_pipe(self) -> None:
        self._write(self._partial_line)
        for timer in filter(None, (self._pause, self._watchdog)):
            timer.cancel()
        self._loop.remove_reader(self._pipe.fileno())
        self._pipe.close()

    def _write(self, line: bytes) -> bool:
        """Log one line of a child process's output. Return False if it was rate-limited."""
        text = _decode_line(line)
        if not text or line == heartbeat.HEARTBEAT:
            return True
        self._last = text
        if not self._bucket.take(self._name, 1.0, clock.now()):
            self._suppressed += 1
            return False
        suppressed = {"lines_left_out": self._suppressed} if self._suppressed else {}
        self._suppressed = 0
        _log.info("helper process output", extra={"helper": self._name, "text": text, **suppressed})
        return True


def _decode_line(line: bytes) -> str:
    return line[:MAX_LINE_BYTES].decode(errors="replace").strip()
