"""A peer selects, checks and drains its own containers, and keeps the services they declare."""

import asyncio
import socket
import socketserver
import ssl
import threading
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from functools import partial
from ipaddress import ip_address, ip_interface

import pytest
import trustme

from meshnet import Addresses
from meshnet.errors import DeliveryError
from meshnet.features.endpoints import ContainerStatus, Entry
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.features.services.backends import barrier, local, planner, probes, readiness
from meshnet.features.services.backends.readiness import Check, Route
from meshnet.features.services.library import Services
from meshnet.features.services.model import ServiceId
from meshnet.ids import EXTENDED_CHECKS, SUPPORTS_SERVICES
from meshnet.testing import MemoryState
from support import polling
from support.local_mesh import local_mesh

WEB, LOOPBACK = ServiceId("web"), ip_address("127.0.0.1")
CAPABILITIES = SUPPORTS_SERVICES | EXTENDED_CHECKS


@asynccontextmanager
async def host(nickname, *peers, state=None):
    targets, state = [peer.mesh for peer in peers], state or MemoryState()
    mesh = local_mesh(*targets, nickname=nickname, state=state, capabilities=CAPABILITIES)
    async with mesh, Addresses(mesh) as addresses, Endpoints(addresses) as endpoints:
        if peers:
            await mesh.wait_connected(timeout_s=30)
        async with Services(endpoints) as services:
            yield services


@asynccontextmanager
async def serve(respond, tls=None):
    """Yield the port of a server that answers each request with ``respond(request)``.

    It runs in threads, as an asyncio server leaks the connections that are open when its loop ends.
    """

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.settimeout(30)
            wrap = partial(tls.wrap_socket, server_side=True) if tls else nullcontext
            with suppress(OSError), wrap(self.request) as connection:
                connection.sendall(respond(connection.recv(4096)))

    server = socketserver.ThreadingTCPServer((str(LOOPBACK), 0), Handler)
    threading.Thread(target=server.serve_forever, args=(0.01,)).start()
    try:
        yield server.server_address[1]
    finally:
        await asyncio.to_thread(lambda: (server.shutdown(), server.server_close()))


until = partial(polling.until, timeout_s=30, poll_s=0.005)


async def put(services, name, /, *, since=0, **options):
    labels = tuple((f"meshnet.service.{key}", value) for key, value in options.items())
    entry = Entry(name, "container", b"", (LOOPBACK,), (name, "web"), labels, since=since)
    await services.endpoints.put(entry)
    return entry


def get_states(services):
    return {each.name: each.state for each in services.directory.list_backends(WEB)}


async def wait_states(services, **expected):
    await until(lambda: get_states(services) == expected)


def get_targets(services):
    service = services.directory.services.get(WEB)
    return service and [each.target for each in service.definition.ports]


def list_troubles(services):
    return {each.id for each in services.backends.troubles()}


def test_membership_follows_the_selector_and_the_runtimes_health():
    async def test():
        async with host("one") as one:
            entry = await put(one, "a")
            await one.endpoints.put(Entry("host", "host", b"", (LOOPBACK,), ("web",)))
            await one.create("web", "80")
            await wait_states(one, a="ready")
            await one.endpoints.put(entry.replaced(health="unhealthy"))
            assert one.endpoints.get("a").memberships
            await wait_states(one, a="unhealthy")
            await one.create("web", "80", select="tier=front")
            await wait_states(one)
            assert one.backends.label_keys == {"tier"}
            await one.endpoints.put(entry.replaced(labels=(("tier", "front"),)))
            await wait_states(one, a="ready")
            await one.remove("web")
            await wait_states(one)

    asyncio.run(test())


@pytest.mark.parametrize(
    ("response", "passes"),
    [
        (b"HTTP/1.1 204 No Content\r\n\r\n", True),
        (b"HTTP/1.0 302\n\n", True),
        (b"HTTP/1.1 200 OK\r\n\r\n" + bytes(100_000), True),
        (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\nHTTP/1.1 200 OK\r\n\r\n", True),
        (b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 500 Error\r\n\r\n", False),
        (b"HTTP/1.1 100 Continue\r\n\r\n" * 1000 + b"HTTP/1.1 200 OK\r\n\r\n", False),
        (b"HTTP/1.1 404 Not Found\r\n\r\n", False),
        (b"SSH-2.0-OpenSSH_9.2\r\n", False),
        (b"", False),
    ],
    ids=range(9),
)
def test_http_check_accepts_only_a_final_2xx_or_3xx(response, passes):
    async def test():
        async with serve(lambda _: response) as port:
            return await probes.Prober("").probe(Check((port,), "/"), Route(LOOPBACK))

    assert (asyncio.run(test()) == "") == passes


@pytest.mark.parametrize("uses_tls", [False, True])
def test_check_of_a_silent_server_times_out(uses_tls):
    async def test():
        with socket.create_server((str(LOOPBACK), 0)) as listener:
            check = Check((listener.getsockname()[1],), "/", uses_tls=uses_tls, timeout_s=0.05)
            assert await probes.Prober("").probe(check, Route(LOOPBACK))

    asyncio.run(test())


def test_check_fails_if_the_response_follows_its_own_timeout():
    is_due = threading.Event()

    def respond(_request):
        is_due.wait(30)
        return b"HTTP/1.1 200 OK\r\n\r\n"

    async def test():
        async with serve(respond) as port:
            asyncio.get_running_loop().call_later(readiness.DEFAULT_TIMEOUT_S / 2, is_due.set)
            check = Check((port,), "/", timeout_s=0.05)
            cause = await probes.Prober("").probe(check, Route(LOOPBACK))
            is_due.set()
        assert cause

    asyncio.run(test())


def test_https_check_names_the_host_on_another_port_and_accepts_any_certificate():
    tls, server_names = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    trustme.CA().issue_cert("other.test").configure_cert(tls)
    tls.sni_callback = lambda _socket, name, _context: server_names.append(name)

    def respond(request):
        return b"HTTP/1.1 %d X\r\n\r\n" % (200 if b"\nHost: shop.test\r" in request else 400)

    async def test():
        async with serve(respond, tls) as port, serve(respond) as plain, host("one") as one:
            await put(one, "a")
            await one.create("web", "1", check=f"https://shop.test:{port}/", check_timeout=30)
            await wait_states(one, a="ready")
            assert set(server_names) == {"shop.test"}
            for check in Check((port,), "/", "", True), Check((plain,), "/", "shop.test", True):
                assert await probes.Prober("").probe(check, Route(LOOPBACK))

    asyncio.run(test())


def test_checked_backend_leaves_and_returns_and_does_not_flap_on_a_restart(monkeypatch):
    monkeypatch.setattr(readiness, "CHECK_INTERVAL_S", 0.02)
    state, requests, status = MemoryState(), [], [503]

    def respond(request):
        requests.append(request)
        return b"HTTP/1.1 %d X\r\n\r\n" % status[0]

    async def test():
        async with serve(respond) as port:
            async with host("one", state=state) as one:
                await put(one, "a")
                await one.create("web", f"80:{port}", check="http:/up")
                await wait_states(one, a="starting")
                for status[0], expected in ((200, "ready"), (503, "unhealthy"), (200, "ready")):
                    await wait_states(one, a=expected)
                slots = one.endpoints.table.slots_of(one.mesh.name)
            async with host("one", state=state.next_life()) as one:
                requests.clear()
                await until(lambda: len(requests) > 3)
                await one.create("web", f"80:{port}", check="http:/other")
                await until(lambda: sum(b"GET /other " in each for each in requests) > 3)
                assert one.endpoints.table.slots_of(one.mesh.name) == slots

    asyncio.run(test())


def test_drain_waits_for_the_other_hosts_balancer(monkeypatch):
    async def test():
        async with (
            host("one") as one,
            host("two", one) as two,
            AsyncExitStack() as stack,
        ):
            await put(one, "a")
            await one.create("web", "80")
            await wait_states(two, a="ready")
            seen, applied = [], asyncio.Event()

            async def flush():
                seen.append(get_states(two))
                await applied.wait()

            stack.enter_context(two.backends.flushes.subscribe(flush))
            drain = asyncio.create_task(one.drain("a", force=True))
            await until(lambda: seen)
            assert seen[0] == {"a": "draining"}
            assert not drain.done()
            with monkeypatch.context() as patch:
                patch.setattr(barrier, "TIMEOUT_S", 0.1)
                with pytest.raises(DeliveryError, match="two"):
                    await one.drain("a", force=True)
            applied.set()
            assert await drain == [WEB]

            async def fail():
                raise DeliveryError("no nft")

            for each, nickname in ((one, "one"), (two, "two")):
                with (
                    each.backends.flushes.subscribe(fail),
                    pytest.raises(DeliveryError, match=rf"{nickname} \(no nft\)"),
                ):
                    await one.drain("a", force=True)
            with pytest.raises(ValueError, match="one"):
                await two.drain("a")
            with pytest.raises(DeliveryError):
                await one.mesh.ask(two.mesh.name, barrier.TOPIC, b"[]")
            await one.drain("a", undo=True)
            await wait_states(two, a="ready")

    asyncio.run(test())


def test_drain_outlasts_the_node_and_covers_later_services_but_not_a_restarted_container():
    async def test():
        state = MemoryState()
        async with host("one", state=state) as one:
            await put(one, "a")
            await put(one, "b")
            assert await one.drain("a") == []
            with pytest.raises(ValueError, match="a, b"):
                await one.drain("web")
        async with host("one", state=state.next_life()) as one:
            await one.create("web", "80")
            await wait_states(one, a="draining", b="ready")
            await put(one, "a", since=1)
            await wait_states(one, a="ready", b="ready")

    asyncio.run(test())


def test_drain_by_a_prefix_of_the_id_covers_all_records_of_the_container():
    ids = {"a": "0123456789ab", "b": "0123456789ab", "c": "0fffffffffff"}

    async def test():
        async with host("one") as one:
            one.endpoints.get_status = lambda id_: ContainerStatus(container=ids[id_])
            for name in ids:
                await put(one, name)
            await one.create("web", "80")
            for text in ("0", "", "9"):
                with pytest.raises(ValueError, match="container"):
                    await one.drain(text)
            await one.endpoints.put(one.endpoints.get("a").replaced(names=("a", "web", "0f")))
            for text in ("01", "0f", "0123456789ab" + "c" * 52, "b"):
                await one.drain(text)
                await wait_states(one, a="draining", b="draining", c="ready")
                await one.drain(text, undo=True)
                await wait_states(one, a="ready", b="ready", c="ready")

    asyncio.run(test())


def test_declared_service_follows_the_newest_container_and_expires(monkeypatch):
    async def test():
        async with host("one") as one, host("two", one) as two:
            await put(one, "old", since=1, name="web", ports="80:8080")
            await until(lambda: get_targets(two) == [8080])
            vips = two.find("web").vips
            await put(two, "new", since=2, name="web", ports="80:9090")
            await until(lambda: get_targets(one) == [9090])
            await wait_states(one, old="ready", new="ready")
            assert [each.ports[0].target for each in one.list_backends(WEB)] == [9090, 8080]
            await until(lambda: list_troubles(one) == {"service-labels-conflict"})
            await two.endpoints.remove("new")
            await until(lambda: get_targets(two) == [8080] and not list_troubles(one))
            await one.remove("web")
            await until(lambda: get_targets(one) == [8080])
            assert one.find("web").vips == vips
            monkeypatch.setattr(planner, "LINGER_S", 0.1)
            await one.endpoints.remove("old")
            await until(lambda: not one.directory.services)

    asyncio.run(test())


def test_declared_service_has_each_port_while_a_replica_declares_it():
    async def test():
        async with host("one") as one, host("two", one) as two:
            await put(one, "old", since=1, name="web", ports="80:1, 53:2/udp")
            await until(lambda: get_targets(two) == [1, 2])
            await put(two, "new", since=2, name="web", ports="81:3, 53:4/udp")
            await until(lambda: 3 in get_targets(one))
            await until(lambda: get_targets(one) == [3, 4, 1])
            await one.endpoints.remove("old")
            await until(lambda: get_targets(one) == [3, 4])

    asyncio.run(test())


def test_vip_comes_from_the_containers_subnet_and_outlasts_it_unless_that_changes():
    async def test():
        async with host("one") as one:
            vips = []
            for port, subnet in enumerate((5, 5, 6), 1):
                interface = ip_interface(f"10.32.{subnet}.200/24")
                one.endpoints.get_status = lambda _, own=interface: ContainerStatus((own,))
                await put(one, "a", name="web", ports=f"80:{port}")
                await until(lambda port=port: get_targets(one) == [port])
                vips += one.find("web").vips
                assert vips[-1] in interface.network
                await one.endpoints.remove("a")
                await wait_states(one)
            assert vips[0] == vips[1] != vips[2]

    asyncio.run(test())


def test_labels_never_change_a_commands_service():
    async def test():
        async with host("one") as one:
            await one.create("web", "80:1", select="tier=none")
            await put(one, "a", name="web", ports="80:2")
            await put(one, "b", ports="80", publish="80")
            troubles = {"service-name-taken", "service-labels-invalid"}
            await until(lambda: list_troubles(one) == troubles)
            assert (get_targets(one), get_states(one)) == ([1], {})
            await one.endpoints.remove("b")
            await one.create("web", "80:2", publish="8000:80")
            await until(lambda: get_states(one) == {"a": "ready"} and not list_troubles(one))
            await one.remove("web")
            await until(lambda: get_targets(one) == [2] and one.find("web").definition.is_declared)

    asyncio.run(test())


def test_full_record_keeps_its_names_and_its_oldest_memberships():
    async def test():
        async with host("one") as one:
            names = tuple(f"{n:060}" for n in range(62))
            await one.endpoints.put(Entry("a", "container", b"", (LOOPBACK,), ("web", *names)))
            await one.create("web", "80")
            await wait_states(one, web="ready")
            for number in range(4):
                await one.create(f"{number:060}", "80", select="name=web")
            await until(lambda: list_troubles(one) == {"service-record-full"})
            assert get_states(one) == {"web": "ready"}
            assert one.endpoints.table.get(one.mesh.name, "a").names == ("web", *names)

    asyncio.run(test())


def test_service_returns_with_its_vip_when_a_takeover_is_removed():
    async def test():
        async with host("one") as one, host("two", one) as two:
            await put(one, "a", since=1, name="web", ports="80:1")
            await until(lambda: get_targets(two) == [1])
            vips = (await two.create("web", "80:2")).vips
            await put(two, "b", since=2, name="web", ports="80:1")
            await wait_states(one, a="ready", b="ready")
            await until(lambda: list_troubles(one) and list_troubles(two))
            await two.remove("web")
            await until(lambda: get_targets(one) == get_targets(two) == [1])
            assert one.find("web").vips == two.find("web").vips == vips

    asyncio.run(test())


def test_takeover_that_would_drop_the_declaring_containers_is_refused():
    async def test():
        async with host("one") as one:
            await put(one, "a", name="front", ports="80")
            await until(lambda: one.directory.services)
            with pytest.raises(ValueError, match="--select") as refusal:
                await one.create("front", "80")
            await one.create("front", "80", select=str(refusal.value).split()[-1])
            await until(lambda: [each.ports for each in one.list_backends("front")] == [()])
            assert not list_troubles(one)

    asyncio.run(test())


def test_health_drains_and_withdrawals_need_no_disk(monkeypatch):
    monkeypatch.setattr(local, "_RETRY_DELAY_S", 0.01)

    async def test():
        state = MemoryState()
        async with host("one") as one, host("two", one, state=state) as two:
            entry, _, _ = [await put(two, name) for name in "abc"]
            await one.create("web", "80")
            await wait_states(one, a="ready", b="ready", c="ready")
            state.journal.disk_full = state.journal_of("drains").disk_full = True
            await two.endpoints.put(entry.replaced(health="unhealthy"))
            await two.drain("b")
            await two.endpoints.remove("c")
            await wait_states(one, a="unhealthy", b="draining")
            assert "disk" in list_troubles(two)
            state.journal_of("drains").disk_full = False
            await until(lambda: "disk" not in list_troubles(two))
            assert state.journal_of("drains").records()

    asyncio.run(test())


def test_health_that_an_earlier_run_could_not_store_does_not_outlast_it():
    async def test():
        state = MemoryState()
        async with host("one") as one:
            async with host("two", one, state=state) as two:
                entry = await put(two, "a")
                await one.create("web", "80")
                await wait_states(one, a="ready")
                state.journal.disk_full = True
                await two.endpoints.put(entry.replaced(health="unhealthy"))
                await wait_states(one, a="unhealthy")
            state.next_life().journal.disk_full = True
            async with host("two", state=state) as two:
                two.mesh.connect(one.mesh.address)
                await wait_states(one, a="ready")

    asyncio.run(test())
