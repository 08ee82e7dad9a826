"""An event loop on virtual time, without threads, whose order of callbacks is reproducible."""

import asyncio
import contextvars
import itertools
import selectors
from collections.abc import Callable
from functools import partial

# Time passes in a busy loop too, so that code which polls for a deadline terminates.
_ITERATION_S = 1e-5
# The duration of a call in a thread, such as a disk write, during which other tasks run.
_THREAD_CALL_S = 0.002


class _ClockSelector(selectors.SelectSelector):
    """Advances the clock instead of blocking."""

    now = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "all tasks wait for ever"
        self.now += timeout or _ITERATION_S
        return []


class _NumberedTask(asyncio.Task):
    """A task whose position in a set does not depend on its memory address."""

    _numbers = itertools.count()

    def __init__(self, loop, coroutine, **options) -> None:
        self._number = next(self._numbers)
        super().__init__(coroutine, loop=loop, **options)

    def __hash__(self) -> int:
        return self._number


class VirtualLoop(asyncio.SelectorEventLoop):
    """The event loop of all simulated hosts. Its sockets are those of `network`."""

    def __init__(self) -> None:
        self._clock = _ClockSelector()
        self._readers: dict[int, Callable[[], object]] = {}
        super().__init__(self._clock)
        self.set_task_factory(_NumberedTask)

    def time(self) -> float:
        return self._clock.now

    def run_in_executor(self, _executor, function, *arguments):
        future = self.create_future()

        def run() -> None:
            try:
                settle, outcome = future.set_result, function(*arguments)
            except Exception as error:
                settle, outcome = future.set_exception, error
            if not future.done():
                settle(outcome)

        self.call_later(_THREAD_CALL_S, run)
        return future

    def add_signal_handler(self, *_) -> None:
        pass

    def add_reader(self, fd, callback, *arguments) -> None:
        self._readers[fd] = partial(contextvars.copy_context().run, callback, *arguments)

    def remove_reader(self, fd) -> None:
        self._readers.pop(fd, None)

    def notify_readable(self, fd: int) -> None:
        """Call the reader of a socket, if it has one."""
        if fd in self._readers:
            self._readers[fd]()

    async def connect_accepted_socket(self, create_protocol, sock):
        protocol = create_protocol()
        sock.attach(protocol)
        return sock, protocol

    create_connection = connect_accepted_socket
