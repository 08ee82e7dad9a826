"""The node's connection to its enforcer process."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import Any

from meshnet.aio.process.helper import HelperProcess
from meshnet.aio.tasks import Tasks, iter_cooperatively
from meshnet.features.policy import Denial
from meshnet.features.policy.messages import CODEC, Request, Response, Started, Status


class EnforcerConnection:
    """Sends messages to the enforcer. The connection outlasts a restart of the process."""

    def __init__(self, helper: HelperProcess, writer: asyncio.StreamWriter) -> None:
        self.helper = helper
        self.status = Status()
        self.started = asyncio.Event()
        """Set whenever a new process has started, which needs all facts."""
        self._writer = writer
        self._request_ids = itertools.count()
        self._pending: dict[int, asyncio.Future[Any]] = {}

    async def send(self, messages: Iterable[tuple[Any, ...]]) -> None:
        """Queue messages, pausing while the enforcer lags behind."""
        async for message in iter_cooperatively(messages):
            self._writer.write(CODEC.pack(message))
            await self._writer.drain()

    async def request(self, method: str, *arguments: object) -> Any:
        """End the current batch of facts, and return the result of a method of the enforcer.

        No response arrives if the process exits, so the caller must watch `started`.
        """
        id_ = next(self._request_ids)
        self._pending[id_] = asyncio.get_running_loop().create_future()
        try:
            await self.send([Request(id_, method, arguments)])
            return await self._pending[id_]
        finally:
            del self._pending[id_]

    async def receive(
        self, reader: asyncio.StreamReader, on_denial: Callable[[Denial], None]
    ) -> None:
        """Handle the enforcer's messages."""
        async for line in reader:
            match CODEC.parse(line) if line != b"\n" else None:
                case Started():
                    self.started.set()
                case Status() as status:
                    self.status = status
                case Denial() as denial:
                    on_denial(denial)
                    await asyncio.sleep(0)  # Hundreds may be buffered.
                case Response(id_, result) if id_ in self._pending:
                    if not self._pending[id_].done():
                        self._pending[id_].set_result(result)


@contextlib.asynccontextmanager
async def run_enforcer(
    refusals_path: Path | None = None, on_denial: Callable[[Denial], None] = lambda _denial: None
) -> AsyncIterator[EnforcerConnection]:
    """Run the enforcer process. Its rules outlive it. Raises ConfigError."""
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-m", "meshnet.features.policy.enforcer", str(theirs.fileno())]
    command += [str(refusals_path)] if refusals_path else []
    helper = HelperProcess(command, name="policy enforcer", fds=[theirs.fileno()])
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(theirs)
        # A line beyond the limit would end `receive`, and with it all further updates.
        reader, writer = await asyncio.open_unix_connection(sock=ours, limit=sys.maxsize)
        stack.callback(writer.transport.abort)
        await stack.enter_async_context(helper)
        connection, tasks = EnforcerConnection(helper, writer), Tasks("policy")
        stack.push_async_callback(tasks.cancel_all)
        tasks.spawn(connection.receive(reader, on_denial))
        yield connection
