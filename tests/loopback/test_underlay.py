"""A running mesh recovers from address changes, route changes and suspension of its host."""

import asyncio
import ipaddress
import logging
import time
from functools import partial

import pytest

from meshnet import Mesh
from meshnet.aio import clock
from meshnet.aio.net.resolver import Resolver
from meshnet.events import LinkLost, SessionLost
from meshnet.ids import Endpoint
from meshnet.linux.monitor import Changes, ChangeSocket, Network
from meshnet.node.host import underlay_monitor
from meshnet.node.host.underlay_monitor import RouteWatcher
from support import polling
from support.local_mesh import local_mesh

PSK = bytes(32)
RECOVERY_TIMEOUT_S = 2.0


until = partial(polling.until, timeout_s=5.0, poll_s=0.005)


def count_links(mesh: Mesh) -> int:
    assert mesh._engine is not None
    return len(mesh._engine.links.by_peer)


def record_losses(mesh: Mesh, monkeypatch: pytest.MonkeyPatch) -> list[LinkLost | SessionLost]:
    """Return a list to which the mesh's future LinkLost and SessionLost events are appended."""
    lost: list[LinkLost | SessionLost] = []
    write = mesh._log.write

    def record_event(event: object) -> None:
        if isinstance(event, LinkLost | SessionLost):
            lost.append(event)
        write(event)  # type: ignore[arg-type]

    monkeypatch.setattr(mesh._log, "write", record_event)
    return lost


def test_links_from_a_removed_address_close_immediately_and_reconnect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def test() -> None:
        async with local_mesh(psk=PSK) as one, local_mesh(one, psk=PSK) as other:
            await other.wait_connected()
            lost = record_losses(other, monkeypatch)
            other.path_changed(vanished={"127.0.0.9"})
            assert lost == []
            other.path_changed(vanished={"127.0.0.1"})
            assert lost == [LinkLost(one.name, "the local address was removed")]
            await until(
                lambda: count_links(one) == count_links(other) == 1, timeout_s=RECOVERY_TIMEOUT_S
            )
            assert [event for event in lost if isinstance(event, SessionLost)] == []

    asyncio.run(test())


def test_pending_dial_restarts_when_a_local_address_is_removed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lookups: list[str] = []

    async def never(_self: Resolver, host: str, _port: int) -> list[Endpoint]:
        lookups.append(host)
        await asyncio.Event().wait()
        raise AssertionError

    async def test() -> None:
        async with local_mesh("192.0.2.1", psk=PSK) as one:
            await until(lambda: len(lookups) == 1)
            one.path_changed()
            await asyncio.sleep(0)
            assert len(lookups) == 1
            one.path_changed(vanished={"127.0.0.1"})
            await until(lambda: len(lookups) == 2, timeout_s=RECOVERY_TIMEOUT_S)

    monkeypatch.setattr(Resolver, "resolve", never)
    asyncio.run(test())


@pytest.mark.parametrize("slept_s", [8.0, 3600.0])
def test_mesh_recovers_after_the_host_is_suspended(
    monkeypatch: pytest.MonkeyPatch, slept_s: float
) -> None:
    real = clock.now

    async def test() -> None:
        async with local_mesh(psk=PSK) as one, local_mesh(one, psk=PSK) as other:
            await other.wait_connected()
            await one.wait_connected()
            # Both peers share the clock, and the first to notice renews the other's keys too.
            losses = [record_losses(each, monkeypatch) for each in (one, other)]
            # The event loop's own clock does not advance during suspension.
            monkeypatch.setattr(clock, "now", lambda: real() + slept_s)
            took_s = 0.0
            if slept_s > 180.0:
                started_at = time.monotonic()
                await until(
                    lambda: any("expired" in e.reason for lost in losses for e in lost),
                    timeout_s=RECOVERY_TIMEOUT_S,
                )
                took_s = time.monotonic() - started_at
            left_s = RECOVERY_TIMEOUT_S - took_s
            await until(lambda: count_links(one) == count_links(other) == 1, timeout_s=left_s)
            await asyncio.wait_for(other.wait_connected(), left_s)
            assert await other.ping(one.name) is not None

    asyncio.run(test())


NEAR: Network = ipaddress.ip_network("192.0.2.0/24")
FAR: Network = ipaddress.ip_network("198.51.100.0/24")
DEFAULT_ROUTE: Network = ipaddress.ip_network("::/0")


class FakeChangeSocket:
    """A fake `ChangeSocket` that returns or raises the given items in order."""

    def __init__(self, *items: Changes | OSError) -> None:
        self._items = list(items)
        self.closed = False

    def read(self) -> Changes:
        item = self._items.pop(0)
        if isinstance(item, OSError):
            raise item
        return item

    def fileno(self) -> int:
        return 0

    def close(self) -> None:
        self.closed = True


def build_watcher(kernel: FakeChangeSocket) -> RouteWatcher:
    """Return a `RouteWatcher` that reads from ``kernel`` but is not registered with the loop."""
    watcher = RouteWatcher()
    watcher._socket = kernel  # type: ignore[assignment]
    return watcher


@pytest.mark.parametrize(
    ("routes", "missed", "changed"),
    [
        ((), False, False),
        ((FAR,), False, False),
        ((FAR, NEAR), False, True),
        ((DEFAULT_ROUTE,), False, True),
        ((), True, True),
    ],
)
def test_only_routes_to_peers_or_missed_updates_count_as_changes(
    routes: tuple[Network, ...], missed: bool, changed: bool
) -> None:
    async def test() -> None:
        watcher = build_watcher(FakeChangeSocket(Changes(False, routes, missed)))
        watcher._on_readable()
        assert watcher.routes_changed({"192.0.2.7", "2001:db8::1"}) == changed
        watcher.clear()
        assert not watcher.routes_changed({"192.0.2.7"})

    asyncio.run(test())


def test_route_buffer_is_bounded_when_thousands_of_routes_change() -> None:
    many = tuple(
        ipaddress.ip_network((number << 8, 24)) for number in range(underlay_monitor.MAX_ROUTES)
    )

    async def test() -> None:
        watcher = build_watcher(
            FakeChangeSocket(Changes(False, many, False), Changes(False, (DEFAULT_ROUTE,), False))
        )
        watcher._on_readable()
        assert not watcher.routes_changed(())
        watcher._on_readable()
        assert len(watcher._routes) == 0
        assert watcher.routes_changed(())

    asyncio.run(test())


def test_wait_returns_early_only_for_a_change() -> None:
    async def test() -> None:
        watcher = build_watcher(
            FakeChangeSocket(Changes(True, (), False), Changes(False, (), False))
        )
        started_at = time.monotonic()
        watcher._on_readable()
        await watcher.wait(5.0)
        assert time.monotonic() - started_at < 4.0
        watcher._on_readable()
        waits = asyncio.ensure_future(watcher.wait(0.2))
        await asyncio.sleep(0.1)
        assert not waits.done()
        await waits

    asyncio.run(test())


def test_watcher_falls_back_to_polling_without_netlink(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(_self: ChangeSocket) -> None:
        raise PermissionError(1, "Operation not permitted")

    async def test() -> None:
        with RouteWatcher() as watcher:
            await watcher.wait(0.01)

    monkeypatch.setattr(ChangeSocket, "__init__", refuse)
    with caplog.at_level(logging.WARNING, "meshnet"):
        asyncio.run(test())
    assert [record.msg for record in caplog.records] == ["changes of addresses are noticed late"]


def test_netlink_read_error_closes_the_socket_and_is_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        kernel = FakeChangeSocket(OSError(9, "Bad file descriptor"))
        watcher = build_watcher(kernel)
        monkeypatch.setattr(watcher._loop, "remove_reader", lambda _fd: True)
        with caplog.at_level(logging.WARNING, "meshnet"):
            watcher._on_readable()
        assert kernel.closed
        await watcher.wait(0.01)

    asyncio.run(test())
    assert len(caplog.records) == 1
