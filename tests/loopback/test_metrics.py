"""The Prometheus exposition is valid, and every counter is incremented by the event that it
counts."""

import asyncio
import contextlib
import math
import re
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from ipaddress import IPv4Address
from pathlib import Path
from unittest import mock

import pytest
from attrs import evolve
from prometheus_client import ProcessCollector
from prometheus_client.openmetrics import parser as openmetrics
from prometheus_client.parser import text_string_to_metric_families

from meshnet import Mesh, MeshConfig
from meshnet.aio.net.udp import UdpSocket
from meshnet.core.gossip.state.codec import pack_announcement
from meshnet.core.gossip.state.fragments import sign_fragment
from meshnet.core.gossip.state.merkle import EMPTY
from meshnet.core.switch import storm
from meshnet.core.topology.records import TOPOLOGY
from meshnet.errors import CloseCode, DropReason, FastPathError, TapError
from meshnet.feature import Feature, Metric, Parts
from meshnet.features import load
from meshnet.features.metrics.exposition import MetricsFormatter, build_metrics_routes
from meshnet.features.metrics.table import MAX_PEER_SERIES, METRICS
from meshnet.http.messages import Request
from meshnet.ids import Endpoint, network_id
from meshnet.ports import Flow, FlowDiff
from meshnet.report import ConnectionReport, Report
from meshnet.testing import MemoryFastPath, MemoryOffloadPort, MemoryPort
from meshnet.wire.fast_path import compute_heartbeat_mac
from meshnet.wire.messages import MessageType
from support.broadcasts import get_broadcaster
from support.inner_frames import TO, super_frame
from support.local_mesh import local_mesh, stop_without_leaving
from support.multicast import GROUPS, build_data
from support.node_process import LOCAL, get, node
from support.polling import until
from support.samples import BROADCAST, ethernet, mac
from support.trains import start_trains

PSK = bytes(32)
DOCS = Path(__file__).parents[2] / "docs/reference/metrics.md"
FRAME = ethernet(BROADCAST, mac(1), b"hello")
COUNTERS = {spec.name + "_total" for spec in METRICS if spec.kind == "counter"}

Values = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def parse_samples(exposition: str) -> Values:
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(exposition)
        for sample in family.samples
    }


async def scrape(mesh: Mesh, accept: str = "") -> str:
    request = Request("GET", "/metrics", {}, accept)
    return (await build_metrics_routes(mesh.report)["GET", "/metrics"](request)).body.decode()


async def scrape_samples(mesh: Mesh) -> Values:
    return parse_samples(await scrape(mesh))


def read_metric_values(report: Report) -> list[float]:
    found = [spec.read(report) for spec in METRICS]
    return [
        value
        for each in found
        for _, value in ([((), each)] if isinstance(each, int | float) else each)
    ]


def get_control_counters(mesh: Mesh) -> dict[str, int]:
    return mesh.report()["control"]["counters"]


def get_data_counters(mesh: Mesh) -> dict[str, int]:
    return mesh.report()["data_path"]["counters"]


def total(values: Values, name: str) -> float:
    return sum(value for (sample, _), value in values.items() if sample == name)


@asynccontextmanager
async def meshes(
    *listen: str, hub: int = 0, **settings: object
) -> AsyncIterator[tuple[list[Mesh], list[MemoryPort]]]:
    """Run one mesh per listen address. All but the first dial the mesh at index ``hub``."""
    async with AsyncExitStack() as stack:
        nodes: list[Mesh] = []
        ports: list[MemoryPort] = []
        for address in listen:
            port = MemoryPort()
            stack.callback(port.close)
            peers = [nodes[hub].address] if nodes else []
            config = MeshConfig(listen=address, psk=PSK, peers=peers, **settings)  # type: ignore[arg-type]
            nodes.append(await stack.enter_async_context(Mesh(config, port)))
            ports.append(port)
        await asyncio.gather(*(mesh.wait_connected(len(listen) - 1) for mesh in nodes))
        yield nodes, ports


# Scenarios. Each returns the samples of one mesh before and after an event.

BeforeAfter = tuple[Values, Values]


async def connect_and_disconnect_peer() -> BeforeAfter:
    async with local_mesh(psk=PSK) as mesh:
        before = await scrape_samples(mesh)
        config = MeshConfig(listen=LOCAL, psk=PSK, peers=[mesh.address])
        async with Mesh(config) as other:
            await asyncio.gather(mesh.wait_connected(), other.wait_connected())
            mesh.connect(other.address)
        await until(lambda: not mesh.connected_peers())
        return before, await scrape_samples(mesh)


async def dial_peer() -> BeforeAfter:
    async with (
        local_mesh(psk=PSK) as other,
        local_mesh(psk=PSK) as mesh,
    ):
        before = await scrape_samples(mesh)
        mesh.connect(other.address)
        await mesh.wait_connected()
        return before, await scrape_samples(mesh)


async def refuse_link() -> BeforeAfter:
    async with (
        local_mesh(psk=PSK) as mesh,
        local_mesh(mesh.address, psk=b"x" * 32) as other,
    ):
        before = await scrape_samples(mesh)
        await until(lambda: other.report()["connections"][0]["state"] == "failed")
        after = await scrape_samples(mesh)
        labels = (("by", "us"), ("code", "wrong_password"))
        assert after["meshnet_links_refused_total", labels] == 1
        assert (await scrape_samples(other))[
            "meshnet_links_refused_total", (("by", "them"), ("code", "wrong_password"))
        ] == 1
        return before, after


async def fail_dial() -> BeforeAfter:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        async with local_mesh(psk=PSK) as mesh:
            before = await scrape_samples(mesh)
            mesh.connect(f"127.0.0.1:{bound.getsockname()[1]}")
            await until(lambda: mesh.report()["connections"][0]["reason"] != "")
            return before, await scrape_samples(mesh)


async def exchange_frames() -> BeforeAfter:
    async with meshes(LOCAL, LOCAL) as (nodes, ports):
        before = await scrape_samples(nodes[0])
        ports[0].send(FRAME)
        await ports[1].receive()
        ports[1].send(FRAME[:11] + b"\x99" + FRAME[12:])  # The first peer owns FRAME's source.
        await ports[0].receive()
        after = await scrape_samples(nodes[0])
        for direction in ("sent", "received"):
            for unit, amount in (("", 1), ("_bytes", len(FRAME))):
                name = f"meshnet_frames_{direction}{unit}_total"
                assert after[name, ()] - before[name, ()] == amount
        return before, after


async def tunnel_frame() -> BeforeAfter:
    async with meshes(LOCAL, LOCAL) as (nodes, ports):
        before = await scrape_samples(nodes[0])
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(UdpSocket, "send", lambda *_: 0)
            async with asyncio.timeout(30):
                while await nodes[0].ping(nodes[1].name, timeout_s=0.1) is None:
                    await asyncio.sleep(0.05)
            ports[0].send(FRAME)
            await ports[1].receive()
            after = await scrape_samples(nodes[0])
        assert after["meshnet_sessions", (("path", "tcp"),)] == 1
        return before, after


async def relay_frame() -> BeforeAfter:
    # A peer that listens on a wildcard address announces none, so these two have no direct path.
    async with meshes(LOCAL, "0.0.0.0:0", "0.0.0.0:0", discovery=False) as (nodes, ports):
        before = await scrape_samples(nodes[0])
        ports[1].send(FRAME)
        await ports[2].receive()
        assert (await scrape_samples(nodes[1]))["meshnet_sessions", (("path", "relay"),)] == 1
        return before, await scrape_samples(nodes[0])


def enable_partial_mesh(mesh: Mesh) -> None:
    """Put the peer in partial-mesh mode, as if the peer count exceeded ``--degree``."""
    engine = mesh._running_engine
    engine.parts.neighbours.degree = 1
    engine.parts.neighbours._exceeds_degree = True
    engine.data_path.sessions.is_partial_mesh = engine.data_path.sessions.on_demand = True


async def wake_idle_session() -> BeforeAfter:
    hosts = (LOCAL, "0.0.0.0:0", "0.0.0.0:0")
    async with meshes(*hosts, discovery=False, rekey_after_s=0.6) as (nodes, ports):
        for mesh in nodes:
            enable_partial_mesh(mesh)
        before = await scrape_samples(nodes[2])
        await until(lambda: get_control_counters(nodes[2])["sessions_rested"] > 0)
        ports[1].send(FRAME)
        await ports[2].receive()
        ports[2].send(ethernet(mac(1), mac(2), b"answer"))
        await ports[1].receive()
        return before, await scrape_samples(nodes[2])


async def forward_broadcasts() -> BeforeAfter:
    async with meshes(LOCAL, LOCAL, LOCAL) as (nodes, ports):
        data_paths = [mesh._running_engine.data_path for mesh in nodes]
        await until(
            lambda: all(len(data_path.sessions.neighbours) == 2 for data_path in data_paths)
        )
        for mesh in nodes:
            enable_partial_mesh(mesh)
            # Without a broadcast tree every peer floods to all neighbours, here in a ring of three.
            get_broadcaster(mesh._running_engine).tree_children = None
        before = await scrape_samples(nodes[0])
        # Use a source MAC address per peer: the switch quarantines one that another peer owns.
        for number, port in enumerate(ports[:2], 1):
            port.send(ethernet(b"\xff" * 6, mac(number)))
            await ports[2].receive()
        await until(lambda: get_data_counters(nodes[0])["broadcasts_repeated"] > 0)
        await until(lambda: get_data_counters(nodes[0])["broadcasts_passed_on"] > 0)
        return before, await scrape_samples(nodes[0])


async def reject_super_frame() -> BeforeAfter:
    left, right = MemoryOffloadPort(), MemoryOffloadPort()
    with closing(left), closing(right):
        async with (
            local_mesh(port=left) as a,
            local_mesh(a.address, port=right) as b,
        ):
            await b.wait_connected()
            right.send(ethernet(b"\xff" * 6, TO))
            await left.receive()
            before = await scrape_samples(b)
            right.takes_joined = False
            left.send_joined(super_frame(bytes(5000)), bytes(5000), 1000)
            await right.receive()
            return before, await scrape_samples(b)


async def send_train() -> BeforeAfter:
    with MemoryOffloadPort() as left, MemoryOffloadPort() as right:
        async with local_mesh(port=left) as a, local_mesh(a.address, port=right) as b:
            await b.wait_connected()
            before = await scrape_samples(a)
            await start_trains(a, left, right)
            return before, await scrape_samples(a)


def get_fast_path_counters(mesh: Mesh) -> dict[str, int]:
    return mesh.report()["fastpath"]["counters"]


async def forward_via_fast_path() -> BeforeAfter:
    wire: dict[Endpoint, MemoryFastPath] = {}
    with ExitStack() as stack:
        trusted = ["127.0.0.0/8"]
        async with meshes(LOCAL, "127.0.0.2:0", trusted_subnets=trusted) as (nodes, ports):
            before = await scrape_samples(nodes[0])
            kernels = []
            for number, mesh in enumerate(nodes, 1):
                at = Endpoint(f"127.0.0.{number}", 6784)
                kernels.append(MemoryFastPath(wire, at, compute_heartbeat_mac(mesh.name)))
                stack.callback(kernels[-1].close)
                mesh.use_fast_path(kernels[-1])
            ports[1].send(ethernet(b"\xff" * 6, TO))
            await until(lambda: kernels[0].send(ethernet(TO, mac(8))))
            assert kernels[1].received == [ethernet(TO, mac(8))]
            assert nodes[0].report()["connections"][0]["path"] == "fastpath"
            outsider = MemoryFastPath(wire, Endpoint("127.0.0.3", 6784), mac(9))
            stack.callback(outsider.close)
            flow = Flow(None, Endpoint("127.0.0.1", 6784))
            outsider.apply(FlowDiff((), {TO: flow}, ()))
            outsider.send(ethernet(TO, mac(9)))
            # The port's counters cannot be read while an update is being applied to it.
            await until(lambda: bool(get_fast_path_counters(nodes[0]).get("untrusted")))
            forwarded = get_fast_path_counters(nodes[0])
            # Recovery can take less than one polling interval, so block it until the loss is seen.
            with mock.patch.object(kernels[0], "renew", side_effect=FastPathError("still lost")):
                kernels[0].lose()
                kernels[0].arrive(mac(7))
                await until(lambda: bool(nodes[0].report()["fastpath"]["reason"]))
            await until(lambda: not nodes[0].report()["fastpath"]["reason"])
            assert all(
                get_fast_path_counters(nodes[0])[name] >= forwarded[name] for name in forwarded
            )
            return before, await scrape_samples(nodes[0])


async def rekey_session() -> BeforeAfter:
    async with meshes(LOCAL, LOCAL, rekey_after_s=0.4) as (nodes, _):
        before = await scrape_samples(nodes[0])
        await until(lambda: get_control_counters(nodes[0])["sessions_renewed"] > 0)
        return before, await scrape_samples(nodes[0])


async def cause_identity_conflict() -> BeforeAfter:
    async with meshes(LOCAL, LOCAL) as ((mesh, other), _):
        before = await scrape_samples(mesh)
        writer = other._running_engine
        forged = None
        while get_control_counters(mesh)["identity_conflicts"] != 1:
            head = mesh._running_engine.gossip.replica.channel(TOPOLOGY)[other.name].head
            # Forge the announcement of a second host that has a copy of the state directory. An
            # update that is in flight makes it obsolete, so forge each new head.
            if head != forged:
                forged = head
                clone = sign_fragment(
                    writer.config.identity,
                    network_id("meshnet"),
                    TOPOLOGY,
                    EMPTY,
                    incarnation=head.incarnation,
                    sequence=head.sequence,
                )
                body = pack_announcement(TOPOLOGY, clone.head)
                assert writer.links.send(mesh.name, MessageType.DELTA, body)
                other._drain()
            await asyncio.sleep(0.01)
        return before, await scrape_samples(mesh)


async def cause_address_conflict() -> BeforeAfter:
    async with meshes(LOCAL, LOCAL) as (nodes, _):
        before = await scrape_samples(nodes[0])
        for side, mesh in enumerate(nodes):
            mesh.set_own_addresses(mac(side), [IPv4Address("10.32.0.9")])
        await until(lambda: get_control_counters(nodes[0])["address_conflicts"] == 1)
        return before, await scrape_samples(nodes[0])


async def exceed_flood_limit() -> BeforeAfter:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(storm, "FLOOD_BURST_COPIES", 3.0)
        async with meshes(LOCAL, LOCAL) as (nodes, ports):
            before = await scrape_samples(nodes[0])
            for _ in range(30):
                ports[0].send(FRAME)
            await until(lambda: get_control_counters(nodes[0])["floods_limited"] == 1)
            return before, await scrape_samples(nodes[0])


async def send_multicast() -> BeforeAfter:
    async with meshes(LOCAL, LOCAL, multicast_snooping=True) as (nodes, ports):
        before = await scrape_samples(nodes[0])
        nodes[1].set_multicast_memberships(lambda: {mac(2): [IPv4Address(GROUPS[0])]})
        await until(lambda: bool(nodes[0].multicast_groups()["groups"]))
        assert total(await scrape_samples(nodes[1]), "meshnet_multicast_groups") == 1
        for group in GROUPS:
            ports[0].send(build_data(mac(1), group))
        await until(lambda: nodes[0].report()["data_path"]["counters"]["multicast_filtered"] == 1)
        return before, await scrape_samples(nodes[0])


async def cause_bridging_loop() -> BeforeAfter:
    async with meshes(LOCAL, LOCAL) as (nodes, ports):
        before = await scrape_samples(nodes[0])
        for number in range(12):
            frame = ethernet(BROADCAST, mac(1), bytes((number,)))
            sender, receiver = ports[number % 2], ports[1 - number % 2]
            received = b""
            while received != frame:
                # A peer that has learnt the MAC's owner drops it from others until the next update.
                sender.send(frame)
                with contextlib.suppress(TimeoutError):
                    received = await receiver.receive(timeout_s=1)
        await until(lambda: get_control_counters(nodes[0])["loops_suspected"] == 1)
        after = await scrape_samples(nodes[0])
        assert after["meshnet_mac_moves_total", ()] == 11
        return before, after


async def remove_unreachable_peer() -> BeforeAfter:
    async with local_mesh(psk=PSK) as mesh:
        before = await scrape_samples(mesh)
        async with local_mesh(mesh.address, psk=PSK) as other:
            await asyncio.gather(mesh.wait_connected(), other.wait_connected())
            gone = other.name
            await stop_without_leaving(other)
        await until(lambda: any(peer["gone"] for peer in mesh.report()["peers"]))
        assert mesh.remove_peer(gone) > 0
        return before, await scrape_samples(mesh)


async def drop_garbage() -> BeforeAfter:
    async with local_mesh(psk=PSK) as mesh:
        before = await scrape_samples(mesh)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outsider:
            host, _, port = mesh.address.rpartition(":")
            outsider.sendto(b"short", (host, int(port)))
            await until(lambda: mesh.report()["data_path"]["drops"] != {})
        after = await scrape_samples(mesh)
        changed = {key for key in after if after[key] != before.get(key) and "drops" in key[0]}
        assert changed == {("meshnet_drops_total", (("reason", "truncated"),))}
        return before, after


SCENARIOS: list[tuple[Callable[[], Awaitable[BeforeAfter]], set[str]]] = [
    (
        connect_and_disconnect_peer,
        {
            "meshnet_links_established_total",
            "meshnet_links_lost_total",
            "meshnet_links_sent_bytes_total",
            "meshnet_links_received_bytes_total",
            "meshnet_peers_discovered_total",
            "meshnet_sessions_established_total",
            "meshnet_sessions_lost_total",
            "meshnet_handshakes_answered_total",
        },
    ),
    (dial_peer, {"meshnet_handshakes_started_total"}),
    (refuse_link, {"meshnet_links_refused_total"}),
    (fail_dial, {"meshnet_dials_failed_total"}),
    (
        exchange_frames,
        {
            "meshnet_frames_sent_total",
            "meshnet_frames_received_total",
            "meshnet_frames_sent_bytes_total",
            "meshnet_frames_received_bytes_total",
            "meshnet_datagrams_sent_total",
            "meshnet_datagrams_received_total",
        },
    ),
    (tunnel_frame, {"meshnet_datagrams_tunnelled_total"}),
    (relay_frame, {"meshnet_datagrams_relayed_total"}),
    (
        wake_idle_session,
        {"meshnet_sessions_rested_total", "meshnet_frames_held_total"},
    ),
    (
        forward_broadcasts,
        {
            "meshnet_broadcasts_sent_total",
            "meshnet_broadcasts_passed_on_total",
            "meshnet_broadcasts_repeated_total",
        },
    ),
    (send_train, {"meshnet_trains_sent_total"}),
    (reject_super_frame, {"meshnet_offload_fallbacks_total"}),
    (
        forward_via_fast_path,
        {
            "meshnet_fastpath_frames_total",
            "meshnet_fastpath_bytes_total",
            "meshnet_fastpath_drops_total",
            "meshnet_fastpath_changes_total",
        },
    ),
    (rekey_session, {"meshnet_sessions_renewed_total"}),
    (cause_identity_conflict, {"meshnet_identity_conflicts_total"}),
    (cause_address_conflict, {"meshnet_address_conflicts_total"}),
    (exceed_flood_limit, {"meshnet_floods_limited_total"}),
    (send_multicast, {"meshnet_multicast_forwarded_total", "meshnet_multicast_filtered_total"}),
    (cause_bridging_loop, {"meshnet_mac_moves_total", "meshnet_loops_suspected_total"}),
    (remove_unreachable_peer, {"meshnet_removals_total"}),
    (drop_garbage, {"meshnet_drops_total"}),
]


@pytest.mark.parametrize(("scenario", "names"), SCENARIOS, ids=[s.__name__ for s, _ in SCENARIOS])
def test_counters_are_incremented_by_their_scenario(
    scenario: Callable[[], Awaitable[BeforeAfter]], names: set[str]
) -> None:
    async def test() -> None:
        before, after = await asyncio.wait_for(scenario(), 30)
        changed = {name for name in COUNTERS if total(after, name) > total(before, name)}
        assert names <= changed
        decreased = [name for name in COUNTERS if total(after, name) < total(before, name)]
        assert decreased == []

    asyncio.run(test())


def test_link_byte_counters_match_at_both_ends() -> None:
    async def test() -> None:
        async with meshes(LOCAL, LOCAL) as ((one, other), _):

            def all_arrived() -> bool:
                ours, theirs = get_control_counters(one), get_control_counters(other)
                sent = ours["link_bytes_sent"], theirs["link_bytes_sent"]
                received = theirs["link_bytes_received"], ours["link_bytes_received"]
                return sent == received and min(sent) > 500

            await until(all_arrived)

    asyncio.run(asyncio.wait_for(test(), 30))


def test_every_counter_has_a_scenario() -> None:
    assert set().union(*(names for _, names in SCENARIOS)) == COUNTERS


def test_every_counter_of_the_report_is_a_metric() -> None:
    async def test() -> None:
        async with local_mesh(psk=PSK) as mesh:
            report = mesh.report()
        for counters in (report["control"]["counters"], report["data_path"]["counters"]):
            for name in counters:
                before = read_metric_values(report)
                counters[name] += 1
                assert read_metric_values(report) != before, f"{name} is served by no metric"

    asyncio.run(test())


# Drops that occur only in the driver. tests/unit/test_drop_reasons.py covers the sans-IO core.


def count_drops(mesh: Mesh, reason: DropReason) -> int:
    return mesh.report()["data_path"]["drops"].get(reason.value, 0)


async def fail_tap_write(reason: DropReason) -> None:
    async with meshes(LOCAL, LOCAL) as (nodes, ports):
        ports[1].close_host()
        with pytest.raises(TapError):
            await nodes[1].wait_failed()
        ports[0].send(FRAME)
        await until(lambda: count_drops(nodes[1], reason) == 1)


async def fail_underlay_send(reason: DropReason) -> None:
    # Neither peer has an IPv6 socket, but both advertise an IPv6 address. Either may send first.
    hub_config = MeshConfig(listen=LOCAL, psk=PSK)
    async with Mesh(hub_config) as hub:
        plain = MeshConfig(listen="0.0.0.0:0", psk=PSK, peers=[hub.address], discovery=False)
        six = evolve(plain, advertise=["[::1]:9"])
        async with Mesh(six) as mesh, Mesh(six) as other:
            await asyncio.gather(mesh.wait_connected(2), other.wait_connected(2))
            await until(lambda: count_drops(mesh, reason) + count_drops(other, reason) > 0)


async def overflow_receive_buffer(reason: DropReason) -> None:
    async with local_mesh(psk=PSK) as mesh:
        host, _, port = mesh.address.rpartition(":")
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as outsider:
            assert count_drops(mesh, reason) == 0
            for _ in range(5000):  # The event loop does not run meanwhile.
                outsider.sendto(bytes(1400), (host, int(port)))
            assert count_drops(mesh, reason) > 0


async def overflow_tap_queue(reason: DropReason) -> None:
    async with meshes(LOCAL, LOCAL) as (nodes, ports):
        with suppress(BlockingIOError):
            while True:
                ports[0].send(FRAME)
        assert count_drops(nodes[0], reason) == 1


DRIVER_DROP_CASES: list[tuple[DropReason, Callable[[DropReason], Awaitable[None]]]] = [
    (DropReason.TAP_WRITE_FAILED, fail_tap_write),
    (DropReason.UNDERLAY_SEND_FAILED, fail_underlay_send),
    (DropReason.RECEIVE_BUFFER_FULL, overflow_receive_buffer),
    (DropReason.TAP_QUEUE_FULL, overflow_tap_queue),
]


@pytest.mark.parametrize(("reason", "scenario"), DRIVER_DROP_CASES)
def test_driver_drop_is_counted_under_its_reason(
    reason: DropReason, scenario: Callable[[DropReason], Awaitable[None]]
) -> None:
    asyncio.run(asyncio.wait_for(scenario(reason), 30))


# The exposition.


def test_all_reason_state_and_code_series_exist_from_the_start() -> None:
    async def test() -> None:
        async with local_mesh(psk=PSK) as mesh:
            values = await scrape_samples(mesh)
        reasons = {labels for name, labels in values if name == "meshnet_drops_total"}
        assert reasons == {(("reason", reason.value),) for reason in DropReason}
        codes = {labels for name, labels in values if name == "meshnet_links_refused_total"}
        assert len(codes) == 2 * (len(CloseCode) + 1)
        states = {labels for name, labels in values if name == "meshnet_connections"}
        assert len(states) == 5
        assert values["meshnet_ready", ()] == 1
        assert values["meshnet_network_open", ()] == 0
        assert total(values, "process_resident_memory_bytes") > 0

    asyncio.run(test())


def test_each_peer_has_rtt_and_loss_series() -> None:
    async def test() -> None:
        async with meshes(LOCAL, LOCAL) as (nodes, _):
            await until(lambda: nodes[0].report()["connections"][0]["rtt_ms"] is not None)
            values = await scrape_samples(nodes[0])
            peer = (("peer", str(nodes[1].name)),)
            assert 0 < values["meshnet_peer_rtt_seconds", peer] < 1
            assert values["meshnet_peer_loss_ratio", peer] == 0

    asyncio.run(asyncio.wait_for(test(), 30))


def test_number_of_per_peer_series_is_limited() -> None:
    async def test() -> None:
        async with local_mesh(psk=PSK) as mesh:
            report = mesh.report()

        def row(number: int) -> ConnectionReport:
            return {
                "peer": f"{number:032x}",
                "nickname": "",
                "address": "",
                "direction": "inbound",
                "state": "established",
                "reason": "",
                "path": "direct",
                "fastpath": "",
                "encrypted": True,
                "cipher": "",
                "rtt_ms": 1.0,
                "loss": 0.0,
                "mtu": None,
                "path_mtu": None,
            }

        report["connections"] = [row(number) for number in range(MAX_PEER_SERIES + 50)]
        text = MetricsFormatter().format(report)
        families = {metric.name: metric for metric in text_string_to_metric_families(text)}
        assert len(families["meshnet_peer_rtt_seconds"].samples) == MAX_PEER_SERIES
        direct = [
            s.value for s in families["meshnet_sessions"].samples if s.labels["path"] == "direct"
        ]
        assert direct == [MAX_PEER_SERIES + 50]

    asyncio.run(test())


def test_openmetrics_is_served_on_request() -> None:
    async def test() -> None:
        async with local_mesh(psk=PSK) as mesh:
            text = await scrape(mesh, "application/openmetrics-text; version=1.0.0")
            assert text.endswith("# EOF\n")
            families = openmetrics.text_string_to_metric_families(text)
            served = {sample.name for family in families for sample in family.samples}
            assert served == {name for name, _ in await scrape_samples(mesh)}

    asyncio.run(test())


@pytest.mark.parametrize("is_openmetrics", [False, True])
def test_names_texts_and_numbers_of_a_feature_reach_the_parser(is_openmetrics: bool) -> None:
    odd = 'a "b" \\n\n} 1\n# EOF \u00e9'
    numbers = {odd: 2.0**70, "high": math.inf, "small": 1e-9}
    samples = [((key,), value) for key, value in numbers.items()]
    metric = Metric("own.calls_total", "counter", odd, lambda _: samples, ("the-key",))
    feature = Feature("own", metrics=[metric])

    async def format_metrics() -> str:
        async with local_mesh() as mesh:
            report = {**mesh.report(), "own": {}}
            return MetricsFormatter([feature]).format(report, is_openmetrics=is_openmetrics)

    parse = (
        openmetrics.text_string_to_metric_families
        if is_openmetrics
        else text_string_to_metric_families
    )
    [family] = (each for each in parse(asyncio.run(format_metrics())) if each.name == "own_calls")
    assert (family.type, family.documentation) == ("counter", odd)
    assert {each.name for each in family.samples} == {"own_calls_total"}
    assert {each.labels["the_key"]: each.value for each in family.samples} == numbers


def test_process_metrics_agree_with_those_of_the_official_client() -> None:
    async def test() -> None:
        async with local_mesh() as mesh:
            values = await scrape_samples(mesh)
            families = ProcessCollector(registry=None).collect()
        expected = {sample.name: sample.value for each in families for sample in each.samples}
        assert len(expected) == 6
        for name, value in expected.items():
            # The client rounds the time of the boot to a second.
            tolerance = 2 if name == "process_start_time_seconds" else value / 5
            assert values[name, ()] == pytest.approx(value, abs=tolerance), name

    asyncio.run(test())


@pytest.mark.slow
def test_promtool_accepts_the_exposition(tmp_path: Path) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed, and tools/engines.sh has not unpacked it")
    with node(tmp_path, "--metrics", LOCAL) as served:
        exposition = get(served["metrics"], "/metrics")[2]
    done = subprocess.run(
        [promtool, "check", "metrics"],
        input=exposition,
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_docs_list_every_metric_accurately() -> None:
    rows = re.findall(r"^\| `(meshnet_\w+)` \| (\w+) \| (.*?) \| (.*) \|$", DOCS.read_text(), re.M)
    assert rows == [
        (
            spec.name + ("_total" if spec.kind == "counter" else ""),
            spec.kind,
            ", ".join(f"`{label}`" for label in spec.labels) or "none",
            spec.help,
        )
        for spec in (*METRICS, *(metric for feature in load() for metric in feature.metrics))
    ]


def test_own_address_as_a_target_is_not_counted_as_failed() -> None:
    """When all hosts share one peer list, each finds its own address in it."""

    async def test() -> None:
        async with local_mesh(psk=PSK) as mesh:
            mesh.connect(mesh.address)
            await until(lambda: any(row["reason"] for row in mesh.report()["connections"]))
            values = await scrape_samples(mesh)
            assert {
                dict(labels)["state"]: value
                for (name, labels), value in values.items()
                if name == "meshnet_connections" and value
            } == {"ourselves": 1}

    asyncio.run(test())


def test_failing_feature_metric_does_not_hide_others(caplog: pytest.LogCaptureFixture) -> None:
    metrics = [
        Metric("odd", "gauge", "Faulty.", lambda part: part["missing"]),
        Metric("good", "gauge", "Good.", lambda part: part["count"]),
    ]
    feature = Feature("own", lambda _node: contextlib.nullcontext(Parts()), metrics=metrics)

    async def collect() -> set[str]:
        async with local_mesh() as mesh:
            report = {**mesh.report(), "own": {"count": 1}}
            formatter = MetricsFormatter([feature])
            return {name for _ in range(2) for name, _ in parse_samples(formatter.format(report))}

    names = asyncio.run(collect())
    assert "good" in names
    assert "odd" not in names
    assert [record.msg for record in caplog.records].count("metric failed") == 1
