"""`HelperProcess`: runs work that must never delay frames in a supervised subprocess."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Collection, Mapping, Sequence
from types import TracebackType
from typing import Self

from meshnet._platform import require_linux
from meshnet._util.programs import is_installed
from meshnet.aio.loop_check import Loop, require_own_loop
from meshnet.aio.process.child import ChildProcess
from meshnet.aio.process.supervisor import ProcessReport, Supervisor
from meshnet.aio.shield import wait_shielded
from meshnet.errors import ConfigError, LocalProtocolError
from meshnet.troubles import Trouble


@require_own_loop
class HelperProcess:
    """A supervised subprocess that runs while the async context is entered.

    >>> async def with_names():
    ...     async with HelperProcess(["names-server", "--port", "53"], name="names") as helper:
    ...         print(helper.report())

    If it exits, it is restarted with exponential backoff. Its whole process group dies with this
    process, even on SIGKILL. Its output is logged under ``name``.

    ``variables`` are added to its environment; `meshnet.client.Client` finds the node through
    ``MESHNET_API``. Other ``MESHNET_*`` variables are not inherited, because some hold secrets.
    ``fds`` are inherited under the same numbers, such as a socket bound to a privileged port.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        name: str,
        variables: Mapping[str, str] | None = None,
        fds: Collection[int] = (),
    ) -> None:
        self.name = name
        self._command = tuple(command)
        self._variables = dict(variables or {})
        self._fds = tuple(fds)
        self._supervisor: Supervisor | None = None
        self._loop: Loop | None = None
        self._process: ChildProcess | None = None
        self._kill_switch = _KillSwitch()
        self._lock = asyncio.Lock()

    async def __aenter__(self) -> Self:
        """Start the process. Raises ConfigError if the program is missing or fails to start."""
        require_linux("HelperProcess")
        if self._supervisor is not None:
            raise LocalProtocolError(f"{self.name} is already started; use another HelperProcess")
        if not self._command or not is_installed(self._command[0]):
            program = " ".join(self._command[:1])
            raise ConfigError(f"{self.name}: program {program!r} not found; install it")
        supervisor = Supervisor(self.name, self._start)
        try:
            supervisor.start()
        except BaseException:
            self._kill_switch.close()
            raise
        self._supervisor, self._loop = supervisor, asyncio.get_running_loop()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Send the process SIGTERM, and SIGKILL if it is still running a second later."""
        await wait_shielded(asyncio.ensure_future(self._stop()))

    def report(self) -> ProcessReport:
        """Return the supervised helper process's status, for inclusion in a feature's report."""
        return self._running_supervisor.report()

    def troubles(self) -> list[Trouble]:
        """Return a health warning if the helper process crash-loops; use with `Troubles.follow`."""
        return self._supervisor.troubles() if self._supervisor is not None else []

    async def restart(self, variables: Mapping[str, str] | None = None) -> None:
        """Restart the helper process, replacing its environment ``variables`` if any are given."""
        async with self._lock:
            supervisor = self._running_supervisor
            if variables is not None:
                self._variables = dict(variables)
            await wait_shielded(asyncio.ensure_future(supervisor.restart(self._terminate)))

    async def _stop(self) -> None:
        async with self._lock:
            supervisor, self._supervisor = self._running_supervisor, None
            await supervisor.stop(self._terminate)
            self._kill_switch.close()
            self._loop = None

    @property
    def _running_supervisor(self) -> Supervisor:
        if self._supervisor is None:
            raise LocalProtocolError(f"{self.name} is not running; enter it with `async with`")
        return self._supervisor

    def _start(self) -> ChildProcess:
        try:
            self._kill_switch.open()
            self._process = ChildProcess(
                self.name, self._command, fds=self._fds, variables=self._variables
            )
        except OSError as error:
            raise ConfigError(f"{self.name} cannot be started: {error.strerror}") from error
        self._kill_switch.arm(self._process.pid)
        return self._process

    def _terminate(self) -> None:
        if self._process is not None:
            self._process.terminate()


class _KillSwitch:
    """Makes the kernel kill a process group when this process exits, even on SIGKILL.

    Closing one end of a pipe signals the owner of the other end (fcntl(2), "Managing signals").
    This process holds both ends, and the group owns both, because either may be closed first.
    """

    def __init__(self) -> None:
        self._ends: list[int] = []

    def open(self) -> None:
        """Preallocate the pipe whose closing kills a child's process group. Raises OSError."""
        self._ends = self._ends or list(os.pipe())

    def arm(self, group: int) -> None:
        """Select the process group to kill when this process exits; a reused id is unaffected."""
        import fcntl  # Windows lacks it, but must be able to import `HelperProcess`.

        for end in self._ends:
            fcntl.fcntl(end, fcntl.F_SETOWN, -group)
            fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)

    def close(self) -> None:
        while self._ends:
            os.close(self._ends.pop())
