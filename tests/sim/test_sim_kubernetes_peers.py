"""Simulates which peers a cluster removes, and which Nodes its members dial."""

import random
from collections import Counter

import attrs
import pytest

from meshnet.features.kubernetes.api.records import KubernetesNode
from meshnet.features.kubernetes.membership import tracker as tracker_module
from meshnet.features.kubernetes.membership.dialler import MAX_CONCURRENT_PROBES, MAX_LISTENERS
from meshnet.features.kubernetes.membership.targets import (
    SUCCESSORS,
    list_missing,
    map_addresses,
    select_targets,
)
from meshnet.features.kubernetes.membership.tracker import Member, MemberTracker
from meshnet.ids import PEER_NAME_BYTES, PeerName
from support.matrix import seeds

SEEDS = range(25)
STEP_S = 5
FAULTY_STEPS, QUIET_STEPS = 150, 20
# A kubelet that restarts registers its Node again within this time.
REGISTRATION_S = 30
FAULTS = (
    "reregister",
    "move",
    "partition",
    "restart",
    "wipe",
    "retire",
    "replace",
    "stale",
    "outage",
)


@attrs.define(eq=False)
class Host:
    node: str
    address: str
    peer: PeerName
    tracker: MemberTracker
    watched: dict[str, KubernetesNode] = attrs.field(factory=dict)
    registers_at: int = 0
    isolated_until: int = 0
    down_until: int = 0
    stale_until: int = 0
    offline_until: int = 0


class World:
    """A cluster that shares its mesh with a plain host and with another cluster."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = 0
        self.nodes: dict[str, KubernetesNode] = {}
        self.hosts = [self.create_host(f"n{number}") for number in range(6)]
        # The other cluster's peers are never reachable, and one shares a Node's name.
        self.foreign = {self.create_name(): Member("other", node, "x") for node in ("n1", "gone")}
        self.records = dict(self.foreign)

    def create_name(self) -> PeerName:
        return PeerName(self.random.randbytes(PEER_NAME_BYTES))

    def create_host(self, node: str, address: str = "") -> Host:
        peer = self.create_name()
        return Host(node, address or peer.short, peer, MemberTracker(peer))

    def inject_fault(self) -> None:
        host = self.random.choice(self.hosts)
        until = self.now + self.random.randrange(200)
        match fault := self.random.choice(FAULTS):
            case "reregister" | "move" if host.node in self.nodes:
                if fault == "move":  # The other hosts cannot reach the new address yet.
                    host.address, host.isolated_until = f"moved at {self.now}", until
                del self.nodes[host.node]
                host.registers_at = self.now + self.random.randrange(REGISTRATION_S)
            case "partition":
                host.isolated_until = until
            case "restart":
                host.down_until, host.tracker = until, MemberTracker(host.peer)
            case "stale":  # The watch misses events, or has an incomplete list, without an error.
                host.stale_until = until
                host.watched.pop(self.random.choice(self.hosts).node, None)
            case "outage":
                host.offline_until = until
            case "wipe":
                self.hosts[self.hosts.index(host)] = self.create_host(host.node, host.address)
            case "retire" | "replace":
                self.nodes.pop(host.node, None)
                name = host.node if fault == "replace" else f"n{self.now}-new"
                self.hosts[self.hosts.index(host)] = self.create_host(name)

    def step(self) -> str:
        """Advance the time, and return a violation or ""."""
        self.now += STEP_S
        for host in self.hosts:
            if host.node not in self.nodes and host.registers_at <= self.now:
                self.nodes[host.node] = KubernetesNode(host.node, f"{self.now}", (host.address,))
        running = [host for host in self.hosts if host.down_until <= self.now]
        connected = {host.peer for host in running if host.isolated_until <= self.now}
        for host in running:
            is_online = host.offline_until <= self.now
            if is_online and host.stale_until <= self.now:
                host.watched = dict(self.nodes)
            if host.peer in connected and (own := host.watched.get(host.node)):
                self.records[host.peer] = Member("ours", own.name, own.uid)
            reachable = connected if host.peer in connected else set()
            host.tracker.update(
                self.records, reachable, host.watched if is_online else None, self.now
            )
            for peer in host.tracker.list_removable(self.now):
                node = self.nodes.get(self.records[peer].node)
                if host.tracker.confirm_removal(peer, node, self.now):
                    if violation := self.check_removal(host, peer):
                        return violation
                    del self.records[peer]
        return ""

    def check_removal(self, remover: Host, peer: PeerName) -> str:
        if peer in self.foreign:
            return "a peer of another cluster was removed"
        victim = next((host for host in self.hosts if host.peer == peer), None)
        # A silently stale watch is indistinguishable from the truth while the Node is absent.
        is_misled = remover.stale_until + REGISTRATION_S >= self.now
        if victim is not None and (victim.node in self.nodes or not is_misled):
            return f"the live node {victim.node} was removed at {self.now} s"
        return ""


def simulate(seed: int) -> str:
    world = World(seed)
    for step in range(FAULTY_STEPS + 200 // STEP_S + QUIET_STEPS):
        if step < FAULTY_STEPS and world.random.random() < 0.5:
            world.inject_fault()
        if violation := world.step():
            return violation
    expected = world.foreign.keys() | {host.peer for host in world.hosts}
    return "" if world.records.keys() == expected else "a stale peer remains"


@pytest.mark.parametrize("seed", seeds(5, first=0))
def test_exactly_the_peers_of_departed_hosts_are_removed(seed: int) -> None:
    assert simulate(seed) == ""


@pytest.mark.parametrize("safeguard", ["grace", "confirmation"])
def test_the_simulation_detects_a_missing_safeguard(
    safeguard: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if safeguard == "grace":
        monkeypatch.setattr(tracker_module, "ORPHAN_GRACE_S", 0.0)
    else:
        monkeypatch.setattr(MemberTracker, "confirm_removal", lambda *_: True)
    assert any("live node" in simulate(seed) for seed in SEEDS)


def create_nodes(count: int) -> dict[str, KubernetesNode]:
    names = (f"n{number:03}" for number in range(count))
    return {name: KubernetesNode(name, "uid", (f"address of {name}",)) for name in names}


def test_no_node_of_a_large_cluster_is_the_target_of_many() -> None:
    nodes = create_nodes(500)
    dialled = Counter(
        address for name in nodes for address in select_targets(map_addresses(name, nodes), (), ())
    )
    assert len(dialled) == len(nodes)
    assert set(dialled.values()) == {SUCCESSORS}


@pytest.mark.parametrize("seed", range(5))
def test_scattered_nodes_merge_into_one_group(seed: int) -> None:
    rng, nodes = random.Random(seed), create_nodes(500)
    running = {nodes[name].addresses[0]: name for name in rng.sample(sorted(nodes), 2 + 3 * seed)}
    addresses = {name: map_addresses(name, nodes) for name in running.values()}
    groups = {name: {name} for name in addresses}
    for _ in range(50):
        for name in addresses:
            members = [Member("ours", node, "uid") for node in groups[name]]
            missing = list_missing(addresses[name], members)
            probed = rng.sample(missing, MAX_CONCURRENT_PROBES)
            listening = [address for address in probed if address in running][:MAX_LISTENERS]
            for address in select_targets(addresses[name], set(missing), listening):
                merged = groups[name] | groups[running[address]]
                groups |= dict.fromkeys(merged, merged)
        if all(len(group) == len(running) for group in groups.values()):
            return
    pytest.fail("the groups have not merged")
