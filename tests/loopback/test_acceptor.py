"""The acceptor empties the accept queue in batches, and survives a lack of file descriptors."""

import asyncio
import contextlib
import errno
import socket

import pytest
import uvloop

from meshnet.aio.net.sockets import MAX_BATCH, Acceptor

pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


class Listener(socket.socket):
    """A listener on loopback whose first ``failures`` accepts fail with EMFILE."""

    def __init__(self, failures=0):
        super().__init__()
        self.failures, self.calls = failures, 0
        self.bind(("127.0.0.1", 0))
        self.listen(128)

    def accept(self):
        self.calls += 1
        if self.calls <= self.failures:
            raise OSError(errno.EMFILE, "too many open files")
        return super().accept()


@contextlib.contextmanager
def serve(listener, client_count):
    transports = []

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport):
            transports.append(transport)

    with contextlib.ExitStack() as stack:
        clients = [
            stack.enter_context(socket.create_connection(listener.getsockname(), timeout=10))
            for _ in range(client_count)
        ]
        acceptor = Acceptor(listener, Recorder, asyncio.get_running_loop())
        acceptor.start()
        try:
            yield acceptor, clients, transports
        finally:
            acceptor.close()
            for transport in transports:
                transport.abort()


def test_queued_connections_take_fewer_iterations_than_one_each(run):
    async def test():
        with serve(Listener(), 4 * MAX_BATCH) as (_, clients, transports):
            for _ in range(2 * MAX_BATCH):
                await asyncio.sleep(0)
            assert len(transports) == len(clients)
        await asyncio.sleep(0)

    run(test())


def test_lack_of_descriptors_pauses_accepting_instead_of_spinning(run):
    async def test():
        with serve(listener := Listener(failures=1), 1) as (_, _clients, transports):
            for _ in range(20):
                await asyncio.sleep(0)
            assert listener.calls < 5
            async with asyncio.timeout(10):
                while not transports:
                    await asyncio.sleep(0.01)
        await asyncio.sleep(0)

    run(test())


def test_close_ends_the_connections_that_have_no_protocol_yet(run):
    async def test():
        with serve(listener := Listener(), 1) as (acceptor, [client], transports):
            while not listener.calls:
                await asyncio.sleep(0)
            acceptor.close()
            for _ in range(5):
                await asyncio.sleep(0)
            for transport in transports:
                transport.abort()
            await asyncio.sleep(0)
            assert client.recv(1) == b""

    run(test())
