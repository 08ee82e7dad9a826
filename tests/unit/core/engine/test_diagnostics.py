"""Troubles appear when simulated hosts have a fault, and clear when it is fixed."""

from ipaddress import IPv4Address, ip_address

import pytest

from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.symptoms import CONFLICT_TTL_S, CONVERGENCE_S, Symptoms
from meshnet.core.switch.announce import build_address_probe, build_announcement
from meshnet.core.switch.conflict_detector import compute_probe_mac
from meshnet.crdt import LwwMap
from meshnet.errors import DropReason
from meshnet.events import ContentIgnored, FloodLimited, LoopSuspected, PeerDiscovered
from meshnet.ids import ENFORCES_POLICY, PROVISIONAL_MTU, TRANSIENT, Address
from meshnet.testing import Cluster, Host
from meshnet.troubles import Trouble, TroubleTable
from support.locked_cluster import add_members, wait_until_converged
from support.matrix import sample
from support.samples import BROADCAST, OTHER_PSK, ethernet, mac

POLL_INTERVAL_S = 5.0
VIRTUAL_ROUTER_MAC = bytes.fromhex("00005e000233")


class Watcher:
    """Polls one host for troubles, as a node does."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.table = TroubleTable()
        self.symptoms = Symptoms()
        self._seen = 0

    def poll(self) -> list[Trouble]:
        host, now = self.host, self.host.cluster.now
        for event in host.events[self._seen :]:
            self.symptoms.record(event, now)
        self._seen = len(host.events)
        self.table.tell("mesh", find_troubles(host.engine.parts, self.symptoms, now), now)
        return [entry.trouble for entry in self.table.current()]

    def after(self, duration_s: float) -> list[Trouble]:
        end = self.host.cluster.now + duration_s
        while self.host.cluster.now < end:
            self.host.cluster.run_for(min(POLL_INTERVAL_S, end - self.host.cluster.now))
            self.poll()
        return self.poll()

    def only(self, duration_s: float = 60.0) -> Trouble:
        [trouble] = self.after(duration_s)
        return trouble


def meshed(cluster: Cluster, count: int = 2, **config: object) -> list[Host]:
    """Create a connected mesh of ``count`` hosts; ``config`` applies to the last one."""
    hosts = [cluster.add(f"host{number}") for number in range(count - 1)]
    hosts.append(cluster.add("last", **config))
    for host in hosts[1:]:
        host.connect(hosts[0])
    cluster.run_for(3)
    return hosts


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(seed=7)


def test_single_new_and_healthy_meshes_have_no_troubles(cluster: Cluster) -> None:
    alone = Watcher(cluster.add("alone"))
    assert not alone.after(120)
    first, *_ = hosts = meshed(cluster, 4)
    assert not Watcher(first).poll()
    assert not any(Watcher(host).after(60) for host in hosts)


def test_crashed_peer_is_reported_but_stopped_peer_is_not(
    cluster: Cluster,
) -> None:
    first, other, lost = meshed(cluster, 3)
    watcher = Watcher(first)
    other.stop()
    other.up = False
    assert not watcher.after(60)
    lost.crash()
    trouble = watcher.only()
    assert (trouble.id, trouble.about) == ("peer-lost", str(lost.name))
    assert trouble.command == "meshnet rmpeer last"
    lost.restart()
    assert not watcher.after(10)


def test_quickly_restarted_node_is_not_reported(cluster: Cluster) -> None:
    first, other = meshed(cluster)
    watcher = Watcher(first)
    other.crash()
    assert not watcher.after(4)
    other.restart()
    assert not watcher.after(60)


def test_isolated_host_reports_cut_off(cluster: Cluster) -> None:
    first, *others = meshed(cluster, 4)
    cluster.partition([first])
    trouble = Watcher(first).only()
    assert trouble.id == "cut-off"
    assert "3" in trouble.text
    assert {each.id for each in Watcher(others[0]).after(60)} == {"peer-lost"}


def test_unresponsive_configured_address_reports_no_answer(cluster: Cluster) -> None:
    first, other = cluster.add("first"), cluster.add("other")
    other.crash()
    first.connect(other)
    watcher = Watcher(first)
    assert not watcher.after(5)
    trouble = watcher.only()
    assert (trouble.id, trouble.about) == ("no-answer", str(other.address))
    assert trouble.command == f"meshnet forget {other.address}"
    assert "refused" in trouble.text
    other.restart()
    assert not watcher.after(60)


@pytest.mark.parametrize("was_linked", [True, False])
def test_configured_address_of_a_relayed_peer_is_no_fault(cluster: Cluster, was_linked) -> None:
    relay, first = meshed(cluster)
    other = cluster.add("other")
    other.connect(relay)
    other.connect(first)
    if was_linked:
        cluster.run_for(3)
    cluster.cut(first, other)
    watcher = Watcher(other)
    assert {each.id for each in watcher.after(60)} <= {"relayed"}
    first.crash()
    assert watcher.only().id == "peer-lost"


def test_own_address_is_not_a_trouble(cluster: Cluster) -> None:
    first = cluster.add("first")
    first.connect(first)
    assert not Watcher(first).after(60)


def test_wrong_password_is_reported_with_the_address(cluster: Cluster) -> None:
    first, _ = meshed(cluster, psk=OTHER_PSK)
    other = cluster.hosts[1]
    trouble = Watcher(other).only()
    assert trouble.id == "link-refused"
    assert trouble.concerns(str(first.address))
    assert "wrong password" in trouble.text
    assert "same password" in trouble.advice


def block_udp(cluster: Cluster, one: Host, other: Host) -> None:
    both = {one.address, other.address}
    cluster.datagram_filter = lambda source, to, _data: {source, to} != both


@pytest.mark.slow
def test_blocked_udp_with_a_relay_reports_relayed(cluster: Cluster) -> None:
    first, other, last = meshed(cluster, 3)
    block_udp(cluster, other, last)
    watcher = Watcher(other)
    trouble = watcher.only(120)
    assert (trouble.id, trouble.about) == ("relayed", str(last.name))
    assert first.engine.config.nickname in trouble.text
    assert f"UDP port {last.address.port}" in trouble.advice
    cluster.datagram_filter = lambda _source, _to, _data: True
    assert not watcher.after(600)


@pytest.mark.parametrize(("fallback", "expected"), [(True, "tcp-fallback"), (False, "no-frames")])
def test_blocked_udp_without_a_relay_is_reported(cluster: Cluster, fallback, expected) -> None:
    first, last = meshed(cluster, tcp_fallback=fallback)
    block_udp(cluster, first, last)
    trouble = Watcher(first).only(120)
    assert (trouble.id, trouble.about) == (expected, str(last.name))


def test_mtu_mismatch_is_reported_with_both_values(cluster: Cluster) -> None:
    first, last = meshed(cluster, overlay_mtu=1300)
    trouble = Watcher(first).only()
    assert (trouble.id, trouble.about) == ("mtu-differs", str(last.name))
    assert "1300" in trouble.text
    assert str(first.engine.config.overlay_mtu) in trouble.text


@pytest.mark.parametrize(
    ("capabilities", "expected"),
    [(PROVISIONAL_MTU, []), (PROVISIONAL_MTU | TRANSIENT | ENFORCES_POLICY, ["mtu-differs"])],
    ids=["a library peer without a frame port", "a program on the overlay"],
)
def test_mtu_matters_only_for_a_peer_with_frames(cluster: Cluster, capabilities, expected) -> None:
    for host in meshed(cluster, overlay_mtu=1300, capabilities=capabilities):
        assert [trouble.id for trouble in Watcher(host).after(60)] == expected


def assign_address(host: Host, number: int, address: str) -> None:
    mac = bytes((2, 0, 0, 0, 0, number))
    now = host.cluster.now
    host.engine.set_own_addresses(mac, [IPv4Address(address)], router=False, now=now)
    host.drain()


def test_address_conflict_is_reported_with_the_address_and_hosts(
    cluster: Cluster,
) -> None:
    first, one, two = meshed(cluster, 3)
    watchers = [Watcher(host) for host in (first, one, two)]
    assign_address(one, 1, "10.32.0.7")
    cluster.run_for(5)
    assign_address(two, 2, "10.32.0.7")
    cluster.run_for(5)
    [trouble] = watchers[1].poll()
    assert trouble.id == "address-conflict"
    assert "10.32.0.7" in trouble.text
    assert "last" in trouble.text
    assert trouble.concerns(str(two.name))
    two.stop()
    two.start()
    assign_address(two, 2, "10.32.0.7")
    cluster.run_for(5)
    assert [each.id for each in watchers[1].poll()] == ["address-conflict"], "not fixed yet"
    two.stop()
    two.start()
    assign_address(two, 2, "10.32.0.8")
    cluster.run_for(5)
    assert not watchers[1].after(60)


def test_address_conflict_shows_its_age_and_expires(
    cluster: Cluster,
) -> None:
    one, two = meshed(cluster)
    watcher = Watcher(one)
    assign_address(one, 1, "10.32.0.7")
    assign_address(two, 2, "10.32.0.7")
    cluster.run_for(5)
    assign_address(two, 2, "10.32.0.8")
    assert "5 min ago" in watcher.only(310).text
    assert not watcher.after(CONFLICT_TTL_S - 300)


def test_full_disk_is_reported_until_space_is_freed(cluster: Cluster) -> None:
    first, other = meshed(cluster)
    watcher = Watcher(other)
    other.disk.journal.disk_full = True
    cluster.add("new").connect(first)
    assert [each.id for each in watcher.after(60)] == ["disk"]
    other.disk.journal.disk_full = False
    assert not watcher.after(60)


@pytest.mark.parametrize("nickname", ["$(reboot)", "--all", "a b", "x;y"])
def test_shell_unsafe_nickname_is_not_used_in_a_command(cluster: Cluster, nickname: str) -> None:
    first, other = cluster.add("first"), cluster.add(nickname)
    first.connect(other)
    cluster.run_for(3)
    other.crash()
    assert Watcher(first).only().command == f"meshnet rmpeer {other.name.short}"


@pytest.mark.slow
def test_identity_conflict_is_reported_with_both_addresses(cluster: Cluster) -> None:
    first = cluster.add("first")
    copies = [cluster.add("copied"), cluster.add("copied")]
    assert copies[0].name == copies[1].name
    for host in copies:
        host.connect(first)
    watcher, at_copy = Watcher(first), Watcher(copies[1])
    [trouble] = watcher.after(60)
    assert trouble.id == "identity-conflict"
    assert all(host.address.host in trouble.text for host in copies)
    assert "identity-conflict" in {each.id for each in at_copy.poll()}


@pytest.mark.slow
@pytest.mark.parametrize("partitioned", [1, 2], ids=["alone", "with another host"])
def test_return_of_a_removed_peer_is_no_trouble(cluster: Cluster, partitioned: int) -> None:
    remover, *_, removed = hosts = meshed(cluster, 4)
    removed.update(removed.channel("names", LwwMap), LwwMap.put, "www", b"10.32.0.5")
    cluster.run_for(1.0)
    cluster.partition(hosts[-partitioned:])
    cluster.run_for(60.0)
    remover.engine.remove_peer(removed.name, cluster.now, data=True)
    remover.drain()
    cluster.run_for(1.0)
    watchers = [Watcher(host) for host in hosts]
    for watcher in watchers:
        watcher.poll()
    cluster.run_for(2 * CONVERGENCE_S)
    cluster.mend()
    cluster.run_until(cluster.meshed, within_s=60.0)
    cluster.run_for(POLL_INTERVAL_S)
    assert any(host.engine.counters.drops[DropReason.NOT_GONE] for host in hosts)
    assert [each for w in watchers for each in w.poll() if each.id == "content-ignored"] == []


def test_removal_of_a_live_peer_is_a_trouble_unless_a_peer_joins(cluster: Cluster) -> None:
    host, other = meshed(cluster)
    watcher, removal = Watcher(host), ContentIgnored(other.name, DropReason.NOT_GONE, "a removal")
    watcher.after(2 * CONVERGENCE_S)
    # A removal may overtake the record of the peer that has returned.
    host.events += removal, PeerDiscovered(other.name, other.nickname, False)
    assert watcher.after(2 * CONVERGENCE_S) == []
    host.events.append(removal)
    assert watcher.only().id == "content-ignored"
    host.events.append(PeerDiscovered(other.name, other.nickname, False))
    assert watcher.only().id == "content-ignored"


def test_stale_removal_does_not_erase_the_senders_other_trouble(cluster: Cluster) -> None:
    host, other = meshed(cluster)
    watcher = Watcher(host)
    watcher.after(2 * CONVERGENCE_S)
    host.events.append(ContentIgnored(other.name, DropReason.BAD_ENTRY, "a malformed entry"))
    removal = ContentIgnored(other.name, DropReason.NOT_GONE, "a removal")
    host.events += removal, PeerDiscovered(other.name, other.nickname, False)
    assert "a malformed entry" in watcher.only().text
    host.events.append(removal)
    assert watcher.only().id == "content-ignored"


def move_mac(watchers: list[Watcher], moves: int, interval_s: float) -> list[list[Trouble]]:
    """Let the first two hosts take turns to send from one MAC address; return all troubles."""
    for turn in range(moves + 1):
        watchers[turn % 2].host.send(ethernet(BROADCAST, mac(1)))
        watchers[0].host.cluster.run_for(interval_s)
        for watcher in watchers:
            watcher.poll()
    return [watcher.poll() for watcher in watchers]


@pytest.mark.slow
@pytest.mark.parametrize(("moves", "interval_s"), sample([(35, 0.7), (11, 30.0)], 1))
def test_mac_in_use_on_two_hosts_is_a_conflict_and_no_loop(moves: int, interval_s: float) -> None:
    hosts = meshed(Cluster(), 3)
    watchers = list(map(Watcher, hosts))
    for [trouble] in move_mac(watchers, moves, interval_s):
        assert trouble.id == "mac-conflict"
        assert [trouble.concerns(str(host.name)) for host in hosts] == [True, True, False]
    assert watchers[0].after(max(35.0, 10 * interval_s)) == []
    assert watchers[2].poll() == []


class Machine:
    """A device on a host's segment that announces itself once, and then only answers probes."""

    def __init__(self, host: Host, address: Address, own_mac: bytes) -> None:
        self.host, self.address = host, address.packed
        self.frame = build_announcement(address, own_mac, router=False)
        host.send(self.frame)

    def answer(self) -> None:
        for frame in self.host.frames:
            if frame[6:12] == compute_probe_mac(self.host.name) and self.address in frame:
                self.host.send(frame[6:12] + self.frame[6:])
        self.host.frames.clear()


def run_machines(machines: list[Machine], watchers: list[Watcher], duration_s: int) -> float:
    """Return the share of the time for which the last machine's host has owned its MAC address."""
    last, owned = machines[-1], 0
    for step in range(20 * duration_s):
        last.host.cluster.run_for(0.05)
        owned += last.host.engine.parts.macs._owners.get(last.frame[6:12]) is None
        for machine in machines:
            machine.answer()
        for watcher in watchers if step % 20 == 0 else ():
            watcher.poll()
    return owned / (20 * duration_s)


def start_clones(addresses: list[str], own_mac: bytes) -> tuple[list[Machine], list[Watcher]]:
    hosts, machines = meshed(Cluster(), 3), []
    for host, address in zip(hosts, addresses, strict=False):
        machines.append(Machine(host, ip_address(address), own_mac))
        host.cluster.run_for(1)
    return machines, list(map(Watcher, hosts))


@pytest.mark.slow
@pytest.mark.parametrize("addresses", ["10.0.0.1 10.0.0.2", "10.0.0.1 10.0.0.1", "fd00::1 fd00::2"])
def test_idle_duplicate_mac_is_a_conflict_for_as_long_as_it_exists(addresses: str) -> None:
    machines, watchers = start_clones(addresses.split(), mac(1))
    for duration_s in (10, 200):
        share = run_machines(machines, watchers, duration_s)
        assert [[each.id for each in w.poll()] for w in watchers] == [["mac-conflict"]] * 3
    assert share > 0.98  # The probes leave the traffic with the machine that sent last.
    run_machines(machines[:1], watchers, 150)
    assert [watcher.poll() for watcher in watchers] == [[]] * 3


@pytest.mark.parametrize(("own_mac", "overlap_s"), [(mac(1), 1), (VIRTUAL_ROUTER_MAC, 10)])
def test_brief_overlap_and_vrrp_backup_are_no_conflict(own_mac: bytes, overlap_s: int) -> None:
    machines, watchers = start_clones(["fe80::1", "fe80::2"], own_mac)
    run_machines(machines, watchers, overlap_s)
    run_machines(machines[1:], watchers, 2)
    assert run_machines(machines[1:], watchers, 10) == 1
    assert [watcher.poll() for watcher in watchers] == [[]] * 3


def test_probe_does_not_circulate_in_a_loop() -> None:
    prober, bridged, _ = hosts = meshed(Cluster(), 3)
    probe = build_address_probe(bytes(4), compute_probe_mac(prober.name), to=BROADCAST)
    bridged.send(probe)  # A second layer-2 path connects the two hosts' bridges.
    prober.cluster.run_for(2)
    assert [host.frames.count(probe) for host in hosts] == [0, 0, 1]


def test_mac_that_migrates_is_no_conflict() -> None:
    watchers = list(map(Watcher, meshed(Cluster())))
    assert move_mac(watchers, 6, 2.0) == [[], []]
    assert watchers[0].after(20.0) == []


def test_duplicate_mac_that_a_feature_reports_is_not_reported_again() -> None:
    watchers = list(map(Watcher, meshed(Cluster())))
    move_mac(watchers, 12, 2.0)
    watchers[0].host.engine.parts.macs.duplicates.set_ignored([mac(1)])
    assert [len(troubles) for troubles in move_mac(watchers, 12, 2.0)] == [0, 1]


def test_mac_that_moves_during_a_storm_is_a_loop() -> None:
    watchers = list(map(Watcher, meshed(Cluster())))
    watchers[0].host.events += [FloodLimited(None), LoopSuspected(mac(1).hex(":"))]
    assert {trouble.id for trouble in move_mac(watchers, 20, 2.0)[0]} == {"flood", "loop"}


def test_dead_member_of_a_locked_mesh_is_to_be_evicted(cluster: Cluster) -> None:
    admin, member, dead = hosts = add_members(cluster, 3)
    for host in hosts[1:]:
        host.connect(admin)
    wait_until_converged(hosts)
    dead.crash()
    for host in admin, member:
        assert Watcher(host).only().command == "meshnet evict host2"
