"""DNS forwarding over real sockets, with upstream servers that are dead, slow or misbehaving."""

import asyncio
import contextlib
import socket
from collections import Counter
from types import SimpleNamespace

import dns.asyncquery
import dns.message
import pytest
from dns.rcode import NOERROR, NXDOMAIN, REFUSED, SERVFAIL

from meshnet.features.dns.server import forwarder as forwarding
from meshnet.features.dns.server import listener
from meshnet.features.dns.server.forwarder import Forwarder
from meshnet.features.dns.server.listener import Listener
from meshnet.features.dns.server.lookups import LookupTracker
from meshnet.features.dns.server.tcp import frame_message, read_message
from support.names import (
    EXTERNAL_ADDRESS,
    Upstream,
    build_entry,
    build_response,
    build_zone,
    free_port,
)


@contextlib.asynccontextmanager
async def server(*upstreams, port=None):
    address, counts, forwarder = ("127.0.0.1", port or free_port()), Counter(), Forwarder(list)
    forwarder.configure([getattr(each, "address", each) for each in upstreams], [address])
    dns_listener = Listener(
        build_zone(build_entry("web", "10.32.0.7"), counts=counts)[0], forwarder, LookupTracker()
    )
    dns_listener.allow(["127.0.0.1/32"])
    with socket.create_server(address) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(address)
        task = asyncio.create_task(dns_listener.serve([udp, tcp]))
        try:
            yield SimpleNamespace(address=address, counts=counts, forwarder=forwarder)
        finally:
            task.cancel()
            await asyncio.wait([task])


async def send_query(dns_server, name="example.com", transport=dns.asyncquery.udp, **options):
    host, port = dns_server.address
    return await transport(dns.message.make_query(name, "A"), host, 10, port, **options)


def drop_query(_question):
    return []


def respond_with(code):
    return lambda question: [build_response(question, code)]


def test_second_upstream_is_tried_and_a_dead_first_one_is_awaited_only_once(monkeypatch):
    async def test():
        async with (
            Upstream(drop_query) as dead,
            Upstream() as good,
            server(dead, good) as dns_server,
        ):
            monkeypatch.setattr(forwarding, "FAILOVER_S", 0.5)
            assert EXTERNAL_ADDRESS in str(await send_query(dns_server, "A.example"))
            monkeypatch.setattr(forwarding, "FAILOVER_S", 60.0)
            assert EXTERNAL_ADDRESS in str(await send_query(dns_server, "b.example"))
            assert good.queried == ["A.example.", "b.example."]
            assert set(dead.queried) > set(good.queried)
            assert dns_server.counts == {("A", "forwarded"): 2}

    asyncio.run(test())


@pytest.mark.parametrize(
    ("first", "second", "code"),
    [
        (REFUSED, NOERROR, NOERROR),
        (SERVFAIL, NXDOMAIN, NXDOMAIN),
        (NXDOMAIN, NOERROR, NXDOMAIN),
        (REFUSED, REFUSED, SERVFAIL),
    ],
)
def test_failing_upstream_is_skipped_and_refused_is_never_relayed(first, second, code):
    async def test():
        closed = ("127.0.0.1", free_port())
        async with (
            Upstream(respond_with(first)) as one,
            Upstream(respond_with(second)) as two,
            server(closed, one, two) as dns_server,
        ):
            assert (await send_query(dns_server)).rcode() == code

    asyncio.run(test())


def test_lost_query_is_retransmitted_and_forged_responses_are_ignored(monkeypatch):
    monkeypatch.setattr(forwarding, "RETRANSMIT_S", 0.05)

    def answers(question):
        forged = build_response(question, address="203.0.113.66")
        forged.id ^= 1
        return [forged, build_response(question)] if len(upstream.queried) > 1 else [forged]

    async def test():
        async with upstream, server(upstream) as dns_server:
            assert EXTERNAL_ADDRESS in str(await send_query(dns_server))

    upstream = Upstream(answers)
    asyncio.run(test())


def test_upstream_timeout_is_servfail_and_queries_are_limited_per_client(monkeypatch):
    monkeypatch.setattr(forwarding, "TIMEOUT_S", 1.0)
    monkeypatch.setattr(listener, "MAX_FORWARDED_PER_CLIENT", 3)

    async def test():
        async with Upstream(drop_query) as dead, server(dead) as dns_server:
            answers = await asyncio.gather(
                *(send_query(dns_server) for _ in range(5)), send_query(dns_server, "web")
            )
            assert [each.rcode() for each in answers] == [SERVFAIL] * 5 + [NOERROR]
            assert dns_server.counts == {("A", "busy"): 2, ("A", "failed"): 3, ("A", "found"): 1}

    asyncio.run(test())


def test_forwarding_loop_is_detected_and_the_other_upstream_responds():
    async def test():
        port = free_port()
        async with (
            Upstream() as good,
            server(("127.0.0.1", port)) as mirror,
            server(("127.0.0.1", port), mirror, good, port=port) as dns_server,
        ):
            assert EXTERNAL_ADDRESS in str(await send_query(dns_server))
            assert EXTERNAL_ADDRESS in str(await send_query(dns_server))
            assert len(good.queried) <= 4
            [trouble] = dns_server.forwarder.upstreams.troubles(asyncio.get_running_loop().time())
            assert trouble.about == f"127.0.0.1:{mirror.address[1]}"

    asyncio.run(test())


def test_system_resolvers_are_reloaded(monkeypatch):
    monkeypatch.setattr(forwarding, "_RELOAD_INTERVAL_S", 0.0)
    servers = ["192.0.2.1", "10.32.0.1"]
    forwarder = Forwarder(lambda: servers)
    forwarder.configure([], [("10.32.0.1", 53)])
    assert list(forwarder.upstreams) == [("192.0.2.1", 53)]
    servers[0] = "192.0.2.2"
    assert list(forwarder.upstreams) == [("192.0.2.2", 53)]


def test_clients_outside_the_allowed_subnets_are_refused_on_udp_and_tcp():
    async def test():
        async with Upstream() as good, server(good) as dns_server:
            for transport in (dns.asyncquery.udp, dns.asyncquery.tcp):
                for name in ("web", "example.com"):
                    assert (
                        await send_query(dns_server, name, transport, source="127.0.0.2")
                    ).rcode() == REFUSED
            assert good.queried == []

    asyncio.run(test())


def test_pipelined_tcp_queries_are_answered_after_a_half_close():
    async def test():
        async with server() as upstream, server(upstream) as dns_server:
            reader, writer = await asyncio.open_connection(*dns_server.address)
            names = ["example.com", "web", "x.mesh.internal"]
            queries = (dns.message.make_query(name, "A").to_wire() for name in names)
            for byte in b"".join(map(frame_message, queries)):
                writer.write(bytes((byte,)))
            writer.write_eof()
            answers = [dns.message.from_wire(await read_message(reader)) for _ in names]
            assert sorted(each.rcode() for each in answers) == [NOERROR, SERVFAIL, NXDOMAIN]
            assert await reader.read() == b""
            writer.close()

    asyncio.run(test())


def test_cancelling_a_connections_task_closes_it_and_logs_nothing(caplog):
    async def test():
        async with server() as dns_server:
            reader, writer = await asyncio.open_connection(*dns_server.address)
            writer.write(frame_message(dns.message.make_query("web", "A").to_wire()))
            await read_message(reader)
            tasks = {task.get_coro().__name__: task for task in asyncio.all_tasks()}
            tasks["_serve_connection"].cancel()
            assert await reader.read() == b""
            writer.close()

    asyncio.run(test())
    assert not caplog.records


def test_idle_tcp_connections_are_evicted_and_time_out(monkeypatch):
    monkeypatch.setattr(listener, "MAX_TCP_CLIENTS", 4)
    monkeypatch.setattr(listener, "TCP_IDLE_S", 1.0)

    async def test():
        async with server() as dns_server:
            idle = [await asyncio.open_connection(*dns_server.address) for _ in range(8)]
            assert (await send_query(dns_server, "web", dns.asyncquery.tcp)).answer
            for reader, writer in idle:
                assert await asyncio.wait_for(reader.read(), 10) == b""
                writer.close()

    asyncio.run(test())
