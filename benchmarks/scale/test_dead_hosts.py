"""Measures what 2,000 dead hosts cost a node: when it joins, while idle, and when they expire.

The node has the options of `meshnet install`. Its only neighbour is a library peer that holds the
dead hosts' peer records, address ranges and endpoints. That peer removes half of the hosts, and the
node expires the leases of the others. The benchmark needs root.

A stall is a gap between event-loop timers. Its CPU time is also valid on a loaded machine.
"""

import asyncio
import contextlib
import ipaddress
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.aio import clock
from meshnet.cli.lab.hosts import Namespace, Underlay, terminate
from meshnet.core.gossip.state.fragments import sign_fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.membership.leases import DEFAULT_PEER_LEASE_S
from meshnet.core.topology.records import MANY_CHANNELS, TOPOLOGY, Description, build_record_entries
from meshnet.crdt.dots import Origin
from meshnet.features.endpoints import CHANNEL, EndpointTable, Entry
from meshnet.features.ipam import BOOK, Addresses
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.range_map import OwnerRecord, RangeMap
from meshnet.ids import ChannelId, Endpoint, PeerName
from meshnet.wire.identity import Identity
from netns.fixtures.tools import assert_no_traceback, find_skip_reason, in_namespace
from support.processes import cpu_s, list_process_tree, rss_mib
from targets import check_target

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        bool(find_skip_reason()), reason=f"not on this machine: {find_skip_reason()}"
    ),
]

HOSTS = 2000
CONTAINERS_PER_HOST = 3
SHARE = 256
RANGE = ipaddress.ip_network("10.32.0.0/12")
PASSWORD = "a password of sufficient length"
SETTLE_S = 5.0
BUSY_SHARE = 0.02
# One period of the engine's slowest timer. An inherited lease lasts at least as long.
IDLE_S = 30.0
TIMEOUT_S = 240.0
MAX_CPU_PERCENT = 1.0
MAX_STALL_MS = 100.0


def publish_dead_hosts(mesh: Mesh) -> list[PeerName]:
    """Store the state that crashed hosts leave behind, and return their names."""
    engine, names = mesh._running_engine, []

    def publish(writer: Identity, channel: ChannelId, entries: dict[bytes, bytes]) -> None:
        tree, network = MerkleTree.from_entries(entries.items()), engine.config.network_id
        fragment = sign_fragment(writer, network, channel, tree, incarnation=1, sequence=1)
        engine.gossip.publish(channel, fragment)

    owners = OwnerMap({RANGE: RangeMap([OwnerRecord(0, RANGE.num_addresses - 1, 1, mesh.name, 1)])})
    for number in range(HOSTS):
        host, nickname = Identity.of_seed(os.urandom(32)), f"spot-{number:04}"
        closed_port = Endpoint(Underlay.ipv4(2), 10000 + number)
        description = Description(nickname, 1376, MANY_CHANNELS, 1, (closed_port,))
        publish(host, TOPOLOGY, build_record_entries(description, {mesh.name: 100}))
        first = (number + 1) * SHARE
        share = OwnerMap(
            {RANGE: RangeMap([OwnerRecord(first, first + SHARE - 1, 2, host.name, 1)])}
        )
        owners.apply(share)
        publish(host, BOOK, share.to_entries(host.name))
        table, origin = EndpointTable(), Origin.of_start(host.name, 1, 1)
        for index, kind in enumerate(["host"] + CONTAINERS_PER_HOST * ["container"]):
            name, mac = f"task-{number:04}-{index}", b"\2" + os.urandom(5)
            table.apply(table.put(origin, Entry(name, kind, mac, (RANGE[first + index],), (name,))))
        publish(host, CHANNEL, table.to_entries(host.name))
        names.append(host.name)
    publish(engine.config.identity, BOOK, owners.to_entries(mesh.name))
    mesh._drain()
    return names


def start_node(namespace: Namespace, directory: Path) -> subprocess.Popen[bytes]:
    password = directory / "password"
    password.touch(mode=0o600)
    password.write_text(PASSWORD)
    with (directory / "log").open("wb") as log:
        return namespace.start(
            *(sys.executable, str(Path(__file__).with_name("timed_node.py"))),
            *("--state-dir", str(directory / "state"), "--api", str(directory / "api")),
            *("--password-file", str(password), "--address", "auto", Underlay.ipv4(2)),
            stdout=log,
        )


async def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        await asyncio.sleep(0.5)


async def measure(mesh: Mesh, dead: list[PeerName], pid: int, state: Path) -> None:
    """Measure the join and the idle node, then remove the hosts."""
    engine = mesh._running_engine
    replica = engine.gossip.replica

    def read_cpu_s() -> float:
        return sum(map(cpu_s, list_process_tree(pid)))

    def has_stored_all() -> bool:
        with contextlib.suppress(FileNotFoundError):  # The node has replaced a file.
            stored = b"".join(path.read_bytes() for path in state.rglob("*") if path.is_file())
            return len(set(re.findall(rb"(?:spot|task)-\d{4}", stored))) == 2 * HOSTS
        return False

    async def settle() -> None:
        previous_s, deadline = 0.0, time.monotonic() + TIMEOUT_S
        while read_cpu_s() - previous_s > BUSY_SHARE * SETTLE_S and time.monotonic() < deadline:
            previous_s = read_cpu_s()
            await asyncio.sleep(SETTLE_S)

    await wait_until(has_stored_all)
    await settle()
    print(f"\njoin: {read_cpu_s():.1f} CPU s, {rss_mib(pid):.0f} MiB")
    since = clock.now() - 2 * DEFAULT_PEER_LEASE_S
    for peer in dead[::2]:
        engine.membership.leases.merge(peer, since, clock.now(), is_witnessed=True)
    engine.parts.absences.send_changes(clock.now())
    mesh._drain()
    await asyncio.sleep(1)
    before_s = read_cpu_s()
    await asyncio.sleep(IDLE_S - 1)
    percent = 100 * (read_cpu_s() - before_s) / (IDLE_S - 1)
    check_target(f"{HOSTS} dead hosts, idle, % of a core", percent, MAX_CPU_PERCENT)
    os.kill(pid, signal.SIGRTMIN)
    await wait_until(lambda: len(replica.channel(TOPOLOGY)) < HOSTS)
    for peer in dead[1::2]:
        engine.remove_peer(peer, clock.now())
    mesh._drain()
    await wait_until(lambda: len(replica.channel(TOPOLOGY)) + len(replica.channel(CHANNEL)) <= 3)
    await asyncio.sleep(2 * SETTLE_S)


def test_dead_hosts(tmp_path: Path) -> None:
    async def run(namespace: Namespace) -> float:
        async with Mesh(MeshConfig(password=PASSWORD, discovery=False, peer_lease_s=None)) as mesh:
            dead = publish_dead_hosts(mesh)
            async with Addresses(mesh):
                node = start_node(namespace, tmp_path)
                try:
                    await measure(mesh, dead, node.pid, tmp_path / "state")
                    return time.monotonic()
                finally:
                    terminate([node])

    with Underlay(2) as underlay:
        one, two = underlay.hosts
        ended_at = in_namespace(two, lambda: asyncio.run(run(one)))
    log = (tmp_path / "log").read_text()
    assert_no_traceback(log)
    rows = [line.split()[1:] for line in log.splitlines() if line.startswith("stall ")]
    stalls = [row for row in rows if float(row[0]) + float(row[1]) <= ended_at]
    for column, label in ((1, "ms"), (2, "CPU ms")):
        longest_ms = 1000 * max(float(row[column]) for row in stalls)
        check_target(f"expiry, longest stall in {label}", longest_ms, MAX_STALL_MS)
