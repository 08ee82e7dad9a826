"""The nftables rules sample a bridge as the socket filters would, without promiscuous mode."""

import contextlib
import random
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Namespace
from meshnet.features.view.packets import filters
from meshnet.features.view.packets.filters import ACK, RST
from meshnet.features.view.packets.rates import MAX_ONE_IN, Plan
from meshnet.features.view.sample_sources import DATA_CAPACITY, RuleSource
from meshnet.linux.links import find_link
from netns.fixtures.tools import in_namespace, raw_socket, wait_until_running
from support.sampled_frames import (
    UNICAST,
    accept,
    ip,
    port_unreachable,
    refuse,
    resolve,
    run_filter,
    syn,
    tcp,
    udp,
)

IPV4, IPV6 = ("10.32.0.1", "10.32.0.2"), ("fd00::8000:1", "fd00::2")
FAMILIES = pytest.mark.parametrize("ends", [IPV4, IPV6], ids=["v4", "v6"])
PORTS = {"mesh0": "ours", "box": "ours", "stranger": "theirs"}


@pytest.fixture
def lab():
    """Provide a host with two bridges. `send` injects frames through a port."""
    with contextlib.ExitStack() as stack:
        host = stack.enter_context(contextlib.closing(Namespace()))
        host.run("sysctl", "-w", "net.ipv6.conf.default.disable_ipv6=1")
        host.ip(
            *(f"link add {name} up type bridge mcast_snooping 0" for name in ("ours", "theirs"))
        )
        for port, bridge in PORTS.items():
            host.ip(
                f"link add {port} mtu 9000 type veth peer name {port}-end mtu 9000",
                f"link set {port} master {bridge} up",
                f"link set {port}-end up",
            )
            wait_until_running(host, port, f"{port}-end", bridge)

        def call(function, *arguments):
            return in_namespace(host, lambda: function(*arguments))

        def send(frames, device="box-end"):
            with raw_socket(host, device) as raw:
                for frame in frames:
                    raw.send(frame)

        source = call(RuleSource, call(find_link, "ours"), "mesh0")
        stack.callback(call, source.close)
        yield SimpleNamespace(host=host, source=source, call=call, send=send)


def read(queue):
    return [frame for frame, _ in queue.read(queue.read_counts()[1]) if frame]


@FAMILIES
def test_control_rules_select_what_the_socket_filter_selects(lab, ends):
    (client, server), rng = ends, random.Random(1)
    light = str(ip_address(client) + 5)
    plans = [Plan({ip_address(client).packed: one_in}, 2) for one_in in (8, 4, 1, 4)]
    plans[filters.ICMP_ERROR] = Plan()
    frames = [tcp(*ends, (40000, 80), flags, 5) for flags in (ACK, RST, RST | ACK)]
    frames += [resolve(*ends, UNICAST), port_unreachable(*ends, udp(*ends, 53))]
    for number in range(60):
        target, isn = str(ip_address(server) + number), rng.getrandbits(32)
        for each in client, light:
            frames += [build(each, server, isn) for build in (syn, accept, refuse)]
            frames += resolve(each, target), resolve(each, target, UNICAST, True)
    lab.call(lab.source.set_control_plans, plans)
    lab.send(frames)
    expected = run_filter(filters.build_control_filter(plans), frames)
    assert len(frames) / 5 < len(expected) < len(frames) / 2
    assert read(lab.source.control) == expected


@FAMILIES
def test_data_rules_subsample_exactly_the_heavy_flows(lab, ends):
    client, server = ends
    requests = [udp(*ends, port) for port in (*range(1, 40), 50000)]
    requests += [tcp(*ends, (40000, port), ACK, data=b"?") for port in range(150, 190)]
    heavy, light = requests[1::2], requests[::2]
    reply = tcp(server, client, (151, 50000), ACK, data=b"!")
    long, pure_ack = tcp(*ends, (40000, 151), ACK, data=bytes(5000)), tcp(*ends, (40000, 9), ACK)
    plan = Plan({filters.compute_flow_key(frame): MAX_ONE_IN for frame in heavy})
    lab.call(lab.source.set_data_plans, [plan, Plan()])
    lab.send([*requests, reply, ip(*ends, 47, bytes(9)), pure_ack, long])
    samples = lab.source.data.read(lab.source.data.read_counts()[1])
    # Each direction is a flow of its own, so the reply is light.
    expected = [(frame[: filters.SNAP_BYTES], len(frame)) for frame in (*light, reply, long)]
    # By chance, one in 1,500 runs samples a frame of a heavy flow.
    assert [each for each in samples if each in expected] == expected
    assert len(samples) <= len(expected) + 1


def test_a_subsampled_flow_yields_its_share_of_samples(lab):
    frame = udp(*IPV4, 53)
    lab.call(lab.source.set_data_plans, [Plan({filters.compute_flow_key(frame): 16}, 4), Plan()])
    lab.send([frame] * 4800 + [udp(*IPV4, 54)] * 1200)
    samples = read(lab.source.data)
    assert samples.count(frame) == pytest.approx(300, rel=0.3)
    assert len(samples) - samples.count(frame) == pytest.approx(300, rel=0.3)


def test_an_overflow_is_counted_and_bounded(lab):
    lab.send([udp(*IPV4, 53)] * 5 * DATA_CAPACITY)
    assert lab.source.data.has_queued(DATA_CAPACITY // 2)
    sampled, queued = lab.source.data.read_counts()
    assert sampled == pytest.approx(5 * DATA_CAPACITY, rel=0.02)
    assert DATA_CAPACITY / 2 < queued < 2 * DATA_CAPACITY
    assert not lab.source.data.has_queued(1)


def test_a_broadcast_of_the_host_is_sampled_once(lab):
    lab.send([resolve(*IPV4)], "ours")
    assert read(lab.source.control) == [resolve(*IPV4)]


def test_a_port_of_another_bridge_is_excluded_until_it_moves(lab):
    frames, source = [udp(*IPV4, 53)] * 3, lab.source
    lab.send(frames, "stranger-end")
    assert read(source.data) == []
    assert source.has_port_changes
    lab.call(source.update_ports)
    lab.send(frames, "stranger-end")
    assert source.data.read_counts() == (0, 0)

    lab.host.ip("link set stranger master ours")
    source.note_changed_ports({"stranger"})
    lab.call(source.update_ports)
    lab.send(frames, "stranger-end")
    assert read(source.data) == frames


def test_a_saved_ruleset_loads_and_is_recognised_as_stale(lab):
    frame, source = udp(*IPV4, 53), lab.source
    lab.call(source.set_data_plans, [Plan({filters.compute_flow_key(frame): MAX_ONE_IN}), Plan()])
    saved = lab.host.run("nft", "list", "ruleset").stdout
    lab.call(source.set_data_plans, [Plan(), Plan()])
    assert lab.call(source.is_intact)
    lab.host.nft(f"flush ruleset\n{saved}")
    assert not lab.call(source.is_intact)
    lab.call(source.restore)
    lab.send([frame])
    assert read(source.data) == [frame]


@FAMILIES
def test_restored_rules_keep_the_plans_and_exclude_a_port_of_any_name(lab, ends):
    heavy, light, source = udp(*ends, 53), udp(*ends, 54), lab.source
    lab.host.ip("link set stranger down", "link set stranger name odd* up")
    wait_until_running(lab.host, "odd*", "stranger-end")
    lab.send([light], "stranger-end")
    assert read(source.data) == []
    assert source.has_port_changes
    lab.call(source.update_ports)
    lab.call(source.set_data_plans, [Plan({filters.compute_flow_key(heavy): MAX_ONE_IN}), Plan()])
    lab.host.nft("flush ruleset")
    lab.call(source.restore)
    assert lab.call(source.is_intact)
    lab.send([light], "stranger-end")
    assert source.data.read_counts() == (0, 0)
    lab.send([*[heavy] * 20, light])
    samples = read(source.data)
    assert light in samples
    assert samples.count(heavy) < 5


def test_a_successor_keeps_its_rules_when_the_predecessor_closes(lab):
    successor = lab.call(RuleSource, lab.call(find_link, "ours"), "mesh0")
    lab.call(lab.source.close)
    lab.send([syn(*IPV4, 1)])
    assert read(successor.control) == [syn(*IPV4, 1)]
    lab.call(successor.close)
    assert not lab.host.run("nft", "list", "ruleset").stdout


def test_a_table_without_its_rules_is_recognised_and_still_removed(lab):
    lab.host.nft("flush table bridge meshnet_samples_ours")
    assert not lab.call(lab.source.is_intact)
    lab.call(lab.source.close)
    assert not lab.host.run("nft", "list", "ruleset").stdout


def test_plans_that_could_not_be_applied_are_not_restored(lab):
    frame, source = udp(*IPV4, 53), lab.source
    lab.host.nft("flush ruleset")
    plans = [Plan({filters.compute_flow_key(frame): MAX_ONE_IN}), Plan()]
    with pytest.raises(FileNotFoundError):
        lab.call(source.set_data_plans, plans)
    lab.call(source.restore)
    lab.send([frame])
    assert read(source.data) == [frame]


def test_a_read_is_bounded_while_a_flood_refills_the_queue(lab, monkeypatch):
    queue, frames = lab.source.data, [udp(*IPV4, 53)] * 24
    real = queue._socket
    with raw_socket(lab.host, "box-end") as raw:

        def refill_and_receive(size):
            for frame in frames:
                raw.send(frame)
            return real.recv(size)

        lab.send(frames * 4)
        flooded = SimpleNamespace(
            recv=refill_and_receive, send=real.send, getsockopt=real.getsockopt
        )
        with monkeypatch.context() as patch:
            patch.setattr(queue, "_socket", flooded)
            assert queue.read_counts()[1] < DATA_CAPACITY
