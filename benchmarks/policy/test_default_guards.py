"""Benchmarks what the default port guards cost, against the last release, which has none.

Both releases run at the same time, and take turns. Run with `pytest -s`.
"""

import asyncio
import contextlib
import socket
import statistics
import time

import pytest

from meshnet.features.policy import Fact
from meshnet.features.policy.messages import Reset, SettingsFact, Status
from meshnet.features.policy.service import run_enforcer
from netns.fixtures.attaching import AUTO, CURRENT_RELEASE, Site
from netns.fixtures.policies import DATA_PATHS, attach_labelled, wait_for_data_path
from netns.fixtures.tools import (
    find_skip_reason,
    in_namespace,
    tcp_connection,
    tcp_listener,
    udp_socket,
)
from policy.test_enforcement import build_endpoint_facts
from support.flow_cache import CACHE_OFF
from support.former_release import LAST_RELEASE
from support.networkpolicy import kinds
from support.networkpolicy.overlay import PEERS
from support.processes import cpu_with_children_s, rss_mib

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
    pytest.mark.timeout(600),
]

ATTACHES, MAX_ATTACH_DELAY_S = 30, 0.050
TURNS, MESSAGES, MIN_SPEED_RATIO = 100, 300, 0.95
MESSAGE_BYTES = {"udp": 64, "tcp": 64 * 1024}
LOCAL_ENDPOINTS, REMOTE_ENDPOINTS, MAX_ENDPOINT_S = 100, 5000, 0.010


@pytest.fixture
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("g"), hosts=4) as new_site:
        yield new_site


def start_meshes(site, *options):
    """Start a mesh of two hosts with the last release, and one with the current code."""
    releases = {1: site.unpack_release(LAST_RELEASE), 3: CURRENT_RELEASE}
    return [
        (
            site.host(first, *AUTO, *options, release=release),
            site.host(first + 1, *AUTO, *options, target=first, release=release),
        )
        for first, release in releases.items()
    ]


def test_an_attach_takes_little_longer(site):
    times_s = {host: [] for host, _ in start_meshes(site)}
    for number in range(1 + ATTACHES):
        for host in list(times_s)[:: 1 if number % 2 else -1]:
            box, started_at = site.box(), time.monotonic()
            attach_labelled(host, box)
            times_s[host].append(time.monotonic() - started_at)
            time.sleep(0.1)
    before_s, after_s = (statistics.median(each[1:]) for each in times_s.values())
    print(f"\nattach: {1000 * before_s:.0f} ms, {1000 * after_s:.0f} ms with guards; ", end="")
    print("the first: {:.2f} s, {:.2f} s".format(*(each[0] for each in times_s.values())), end="")
    assert after_s - before_s <= MAX_ATTACH_DELAY_S


def open_flow(stack, client, server, protocol):
    """Return the sending and the receiving socket of an established flow."""
    if protocol == "tcp":
        listener = stack.enter_context(tcp_listener(server, server.address, 7000))
        sender = stack.enter_context(tcp_connection(client, server.address, 7000))
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sender, stack.enter_context(listener.accept()[0])
    receiver = stack.enter_context(udp_socket(server, port=7000))
    sender = stack.enter_context(udp_socket(client))
    sender.connect((server.address, 7000))
    sender.send(b"request")
    receiver.sendto(*receiver.recvfrom(100))
    return sender, receiver


def measure_cpu_s(sender, receiver, size):
    """Return the CPU time of one turn. The kernel forwards each packet in its sender's thread."""
    message, buffer, started_s = bytes(size), bytearray(size), time.thread_time()
    for _ in range(MESSAGES):
        sender.sendall(message)
        missing = size
        while missing:
            missing -= receiver.recv_into(buffer)
    return time.thread_time() - started_s


@pytest.mark.parametrize("options", [(), (CACHE_OFF,)], ids=["cache", "no cache"])
def test_established_flows_keep_their_speed(site, options):
    meshes, ratios = start_meshes(site, *DATA_PATHS["vxlan"], *options), {}
    boxes = [[attach_labelled(each, site.box()) for each in (a, a, b)] for a, b in meshes]
    for hosts in meshes:
        wait_for_data_path(hosts, "vxlan")
    for path, index in ("local", 1), ("vxlan", 2):
        for protocol, size in MESSAGE_BYTES.items():
            with contextlib.ExitStack() as stack:
                flows = [open_flow(stack, own[0], own[index], protocol) for own in boxes]
                times_s = {flow: [] for flow in flows}
                for number in range(TURNS):
                    for flow in flows[:: 1 if number % 2 else -1]:
                        times_s[flow].append(measure_cpu_s(*flow, size))
            pairs = zip(*times_s.values(), strict=True)
            ratio = ratios[path, protocol] = statistics.median(a / b for a, b in pairs)
            print(f"\n{path} {protocol}: {ratio:.3f} of the speed without guards", end="")
    assert min(ratios.values()) >= MIN_SPEED_RATIO


def test_the_enforcer_holds_thousands_of_remote_endpoints(site):
    def build_facts(number):
        return build_endpoint_facts(number, number % 100, is_local=number < LOCAL_ENDPOINTS)

    async def commit(enforcer, facts):
        started_at = time.monotonic()
        await enforcer.send(facts)
        assert Status(*await enforcer.request("commit")) == Status()
        return time.monotonic() - started_at

    async def measure():
        count = LOCAL_ENDPOINTS + REMOTE_ENDPOINTS
        facts = [
            Reset(PEERS["n1"], SettingsFact("meshbr0")),
            Fact(kinds.DEFAULT_GUARDS, "", True),
        ]
        facts += (fact for number in range(count) for fact in build_facts(number))
        async with run_enforcer() as enforcer:
            await enforcer.started.wait()
            pid = enforcer.helper.report()["pid"]
            empty_mib, before_s = rss_mib(pid), cpu_with_children_s(pid)
            load_s = await commit(enforcer, facts)
            cpu_s = cpu_with_children_s(pid) - before_s
            times_s = [await commit(enforcer, build_facts(count + number)) for number in range(21)]
            print(f"\nenforcer: {empty_mib:.0f} MiB when empty, {rss_mib(pid):.0f} MiB", end="")
            print(
                f" with {count} endpoints, loaded in {load_s:.2f} s ({cpu_s:.2f} s of CPU)", end=""
            )
            return statistics.median(times_s)

    namespace = site.underlay.hosts[0]
    median_s = in_namespace(namespace, lambda: asyncio.run(measure()))
    print(f"; another takes {1000 * median_s:.1f} ms", end="")
    held = namespace.run("nft", "list set bridge meshnet_policy_meshbr0 held4").stdout
    assert held.count("10.32.") > REMOTE_ENDPOINTS
    assert median_s <= MAX_ENDPOINT_S
