"""A mesh larger than --degree keeps few links per peer, and stays connected under faults."""

from collections.abc import Callable, Collection
from typing import Any

import pytest

from meshnet.core.discovery import backoff, dial_queue
from meshnet.core.discovery.neighbours import Neighbours
from meshnet.core.links import pruning
from meshnet.core.links.manager import LinkManager
from meshnet.errors import CloseCode
from meshnet.events import LinkEstablished, LinkLost, LinkRefused
from meshnet.ids import PeerName
from meshnet.testing import Cluster, Host, Transport
from support.clusters import connect_star
from support.matrix import deep_only, seeds
from support.samples import BROADCAST, ethernet, mac

pytestmark = pytest.mark.slow

NEVER_S = 1e9
DEGREE = 6
MAX_RING_LINKS = 4
"""The maximum number of ring links at this degree."""
CONFIGURED_LINKS = 2
"""The links to and from configured targets: in a chain, one in each direction."""


def get_links(host: Host) -> set[PeerName]:
    return set(host.engine.links.by_peer)


def find_components(hosts: Collection[Host]) -> list[set[PeerName]]:
    """Return the connected components of the graph of links that both ends have."""
    links = {host.name: get_links(host) for host in hosts if host.up}
    left, found = set(links), []
    while left:
        component = {min(left)}
        frontier = list(component)
        for peer in frontier:
            new = {
                other for other in links[peer] if other in left and peer in links[other]
            } - component
            component |= new
            frontier += sorted(new)
        left -= component
        found.append(component)
    return found


def is_connected(hosts: Collection[Host]) -> Callable[[], bool]:
    return lambda: len(find_components(hosts)) == 1


def all_have_routes(hosts: Collection[Host]) -> Callable[[], bool]:
    """Return a predicate that holds when every running host has a route to every other."""

    def holds() -> bool:
        up = {host.name for host in hosts if host.up}
        return all(host.engine.routes().keys() >= up - {host.name} for host in hosts if host.up)

    return holds


def build_chain(cluster: Cluster, count: int, **config: Any) -> list[Host]:
    """Add ``count`` hosts, each with the previous one as its dial target."""
    hosts = [cluster.add(f"host{number}", degree=DEGREE, **config) for number in range(count)]
    for host, before in zip(hosts[1:], hosts, strict=False):
        host.connect(before)
    return hosts


def build_large_mesh(count: int) -> list[Host]:
    cluster = Cluster()
    hosts = build_chain(cluster, count)
    cluster.run_until(cluster.meshed, within_s=10.0, every_s=0.1)
    cluster.run_for(10.0)
    return hosts


def measure_peak_links(cluster: Cluster, duration_s: float) -> int:
    """Run for ``duration_s``, and return the largest number of links that any host had."""
    peak = 0
    for _ in range(round(duration_s / 0.05)):
        cluster.run_for(0.05)
        peak = max(peak, *(len(get_links(host)) for host in cluster.hosts if host.up))
    return peak


def count_events(hosts: Collection[Host], kind: type[Any]) -> int:
    return sum(len(host.events_of(kind)) for host in hosts)


def clear_events(hosts: Collection[Host]) -> None:
    for host in hosts:
        host.events.clear()


# The properties of a large mesh.


def link_count_stays_bounded() -> None:
    cluster = Cluster(seed=2)
    hosts = build_chain(cluster, 16)
    assert measure_peak_links(cluster, 5.0) <= DEGREE + MAX_RING_LINKS
    assert cluster.meshed(), "all pairs must still be reachable"
    assert len(find_components(hosts)) == 1
    cluster.run_for(10.0)
    assert max(len(get_links(host)) for host in hosts) <= DEGREE
    clear_events(hosts)
    cluster.run_for(30.0)
    assert count_events(hosts, LinkEstablished) == count_events(hosts, LinkLost) == 0, (
        "links must be stable"
    )


def partition_heals() -> None:
    hosts = build_large_mesh(14)
    cluster = hosts[0].cluster
    one, other = hosts[:7], hosts[7:]
    cluster.partition(one)
    cluster.run_for(90.0)
    assert not all_have_routes(hosts)()
    assert all_have_routes(one)()
    assert all_have_routes(other)()
    cluster.mend()
    cluster.run_until(all_have_routes(hosts), within_s=10.0, every_s=0.1)
    cluster.run_until(cluster.meshed, within_s=10.0, every_s=0.1)


def unlinked_survivors_reconnect() -> None:
    """80 % of the hosts die, and no two survivors have a link."""
    hosts = build_large_mesh(20)
    cluster = hosts[0].cluster
    left: list[Host] = []
    for host in hosts:
        if not any(get_links(host) & {other.name} for other in left):
            left.append(host)
    left = left[:4]
    assert len(left) == 4
    for host in hosts:
        if host not in left:
            host.crash(silent=True)
    assert len(find_components(left)) == 4
    cluster.run_until(is_connected(left), within_s=30.0, every_s=0.1)
    cluster.run_until(cluster.meshed, within_s=30.0, every_s=0.1)


def pruning_loses_no_frames() -> None:
    cluster = Cluster(seed=4)
    old = build_chain(cluster, DEGREE + 1)
    cluster.run_until(cluster.meshed, within_s=10.0, every_s=0.1)
    cluster.run_for(2.0)
    assert {len(get_links(host)) for host in old} == {DEGREE}, "a small mesh must be a full mesh"
    clear_events(old)
    new = [cluster.add(f"new{number}", degree=DEGREE) for number in range(5)]
    for number, host in enumerate(new):
        host.connect(old[number])
    sent: list[bytes] = []
    for step in range(150):
        for number, host in enumerate(old):
            frame = ethernet(
                BROADCAST, mac(number + 1), (step * 100 + number).to_bytes(4, "big") * 12
            )
            host.send(frame)
            sent.append(frame)
        cluster.run_for(0.1)
    cluster.run_for(1.0)
    lost = [event for host in old for event in host.events_of(LinkLost)]
    assert {event.reason for event in lost} == {CloseCode.UNNEEDED_LINK.text}
    for number, host in enumerate(old):
        for source in range(len(old)):
            # Order holds per source only, because different sources may use different paths.
            expected = sent[source :: len(old)] if source != number else []
            assert [frame for frame in host.frames if frame[6:12] == mac(source + 1)] == expected
    assert max(len(get_links(host)) for host in old) <= DEGREE + CONFIGURED_LINKS


def half_open_link_is_detected() -> None:
    """The CLOSE frame is lost, and the end that does not need the link does not redial."""
    hosts = build_large_mesh(12)
    cluster = hosts[0].cluster
    spare = {
        (host, other)
        for host in hosts
        for other in hosts
        if other.name in get_links(host)
        and not any(
            one.engine.parts.neighbours.wants(two.name)
            for one, two in ((host, other), (other, host))
        )
    }
    host, other = min(spare, key=lambda pair: (pair[0].nickname, pair[1].nickname))
    cluster.cut(host, other, only=Transport.TCP)
    link = host.engine.links.by_peer[other.name]
    host.engine.links.close(link, CloseCode.UNNEEDED_LINK, "lost in flight", cluster.now)
    host.drain()
    cluster.run_until(lambda: host.name not in get_links(other), within_s=3.0)


def no_rings(patch: pytest.MonkeyPatch) -> None:
    """Treat every mesh as small, so that each peer links to all others."""
    patch.setattr(Neighbours, "_update_mesh_mode", lambda self, now: None)


def no_redialling(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(backoff, "MIN_DIAL_BACKOFF_S", NEVER_S)
    patch.setattr(backoff, "MAX_DIAL_BACKOFF_S", NEVER_S)
    patch.setattr(dial_queue, "UNREACHABLE_INTERVAL_S", NEVER_S)


def no_suspicion(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LinkManager, "suspect", lambda self, peer, now: None)


def no_pruning(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(pruning, "MIN_UNWANTED_S", NEVER_S)


PROPERTIES: list[tuple[Callable[[], None], Callable[[pytest.MonkeyPatch], None]]] = [
    (link_count_stays_bounded, no_rings),
    (partition_heals, no_redialling),
    (unlinked_survivors_reconnect, no_redialling),
    (pruning_loses_no_frames, no_pruning),
    (half_open_link_is_detected, no_suspicion),
]
NAMES = [check.__name__ for check, _ in PROPERTIES]


@deep_only(cases=["partition_heals", "pruning_loses_no_frames"])
@pytest.mark.parametrize("check", [check for check, _ in PROPERTIES], ids=NAMES)
def test_large_mesh_property_holds(check: Callable[[], None]) -> None:
    check()


@deep_only
@pytest.mark.parametrize(("check", "disable"), PROPERTIES, ids=lambda function: function.__name__)
def test_large_mesh_property_fails_without_its_mechanism(
    check: Callable[[], None],
    disable: Callable[[pytest.MonkeyPatch], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    disable(monkeypatch)
    with pytest.raises(AssertionError):
        check()


def test_concurrently_restarted_peers_rejoin_quickly() -> None:
    hosts = build_large_mesh(12)
    cluster = hosts[0].cluster
    for host in hosts[::3]:
        host.restart()
    cluster.run_until(cluster.meshed, within_s=10.0, every_s=0.1)
    assert measure_peak_links(cluster, 10.0) <= DEGREE + MAX_RING_LINKS
    assert len(find_components(hosts)) == 1


def test_mesh_size_near_degree_keeps_links_stable() -> None:
    """One flapping peer moves the mesh size back and forth across --degree."""
    hosts = build_large_mesh(DEGREE + 2)
    cluster, (*stay, flaps) = hosts[0].cluster, hosts
    for _ in range(2):
        flaps.crash()
        cluster.run_for(5.0)
        flaps.start()
        cluster.run_for(5.0)
    clear_events(stay)
    for _ in range(5):
        flaps.crash()
        cluster.run_for(5.0)
        flaps.start()
        cluster.run_for(5.0)
    established = [event.peer for host in stay for event in host.events_of(LinkEstablished)]
    lost = [event.peer for host in stay for event in host.events_of(LinkLost)]
    assert set(established + lost) == {flaps.name}


# The connection limit.


def test_low_conn_limit_keeps_mesh_connected_without_dial_storm() -> None:
    cluster = Cluster(seed=5)
    hosts = build_chain(cluster, 10, conn_limit=6)
    for host in hosts[2:]:
        host.connect(hosts[0])
    cluster.run_for(30.0)
    assert len(find_components(hosts)) == 1
    assert cluster.meshed()
    clear_events(hosts)
    for _ in range(30):
        cluster.run_for(10.0)
        assert max(len(get_links(host)) for host in hosts) <= 6
        assert len(find_components(hosts)) == 1
    # Hosts whose target is at its limit redial it with backoff.
    assert count_events(hosts, LinkRefused) <= 3 * len(hosts)


@pytest.mark.parametrize("seed", seeds(1))
def test_peer_rejected_by_its_only_target_still_joins(seed: int) -> None:
    cluster = Cluster(seed=seed, config={"conn_limit": 4})
    _, *others = connect_star(cluster.add_many(12))
    cluster.run_until(all_have_routes(cluster.hosts), within_s=30.0, every_s=0.1)
    assert count_events(others, LinkRefused) <= 3 * len(others)


def test_new_peer_joins_through_host_at_conn_limit() -> None:
    cluster = Cluster(seed=6)
    full = cluster.add("full", degree=DEGREE, conn_limit=8)
    for number in range(1, 15):
        host = cluster.add(f"host{number}", degree=DEGREE)
        host.connect(full)
        cluster.run_until(all_have_routes(cluster.hosts[: number + 1]), within_s=10.0, every_s=0.1)
    cluster.run_until(cluster.meshed, within_s=10.0, every_s=0.1)
    assert len(get_links(full)) <= 8


def add_saturated_host(cluster: Cluster, name: str) -> Host:
    """Add a host whose link slots are all held by single-link peers, as in a Sybil attack."""
    host = cluster.add(name, conn_limit=4)
    sybils = [cluster.add(f"{name}{number}", discovery=False) for number in range(4)]
    for sybil in sybils:
        sybil.connect(host)
    cluster.run_until(lambda: get_links(host) == {each.name for each in sybils}, within_s=5.0)
    return host


def test_single_link_peers_cannot_crowd_out_configured_target() -> None:
    cluster = Cluster(seed=3)
    host = add_saturated_host(cluster, "host")
    target = cluster.add("friend", discovery=False)
    host.connect(target)
    cluster.run_until(lambda: target.name in get_links(host), within_s=1.0, every_s=0.1)
    clear_events([host])
    cluster.run_for(120.0)
    assert target.name not in {event.peer for event in host.events_of(LinkLost)}
    assert len(get_links(host)) == 4


def test_mutual_targets_link_although_both_are_at_conn_limit() -> None:
    cluster = Cluster(seed=3)
    one, other = add_saturated_host(cluster, "one"), add_saturated_host(cluster, "other")
    one.connect(other)
    other.connect(one)
    cluster.run_until(lambda: other.name in get_links(one), within_s=30.0, every_s=0.1)
    clear_events([one, other])
    cluster.run_for(120.0)
    assert other.name not in {event.peer for event in one.events_of(LinkLost)}


def test_rejected_dial_to_configured_target_evicts_no_link() -> None:
    cluster = Cluster(seed=3)
    one, other = add_saturated_host(cluster, "one"), add_saturated_host(cluster, "other")
    before = get_links(one)
    one.connect(other)
    cluster.run_for(120.0)
    assert one.name not in get_links(other)
    assert get_links(one) == before
    assert {event.peer for event in one.events_of(LinkLost)} == {other.name}


def test_cyclic_contention_for_link_slots_backs_off() -> None:
    """Each host allows one link and targets the next host, so no assignment satisfies all."""
    cluster = Cluster(seed=3)
    hosts = [cluster.add(f"host{number}", conn_limit=1, discovery=False) for number in range(3)]
    for host, following in zip(hosts, [*hosts[1:], hosts[0]], strict=True):
        host.connect(following)
    cluster.run_for(600.0)
    clear_events(hosts)
    cluster.run_for(600.0)
    assert count_events(hosts, LinkEstablished) <= 6 * len(hosts)


def test_evicted_peer_reconnects_promptly_when_slot_frees() -> None:
    """Dial failures from long before the link was established do not add to the backoff."""
    cluster = Cluster(seed=1, delay_s=0.01)
    hub = cluster.add("hub", conn_limit=1, discovery=False)
    host, target = cluster.add("host", discovery=False), cluster.add("friend")
    cluster.cut(host, target)
    hub.crash()
    host.connect(hub)
    cluster.run_for(30.0)
    hub.start()
    cluster.run_until(lambda: hub.name in get_links(host), within_s=60.0)
    cluster.run_for(600.0)
    hub.connect(target)
    cluster.run_until(lambda: hub.name not in get_links(host), within_s=60.0)
    hub.engine.forget(target.address.host, target.address.port, cluster.now)
    hub.drain()
    target.crash()
    cluster.run_until(lambda: hub.name in get_links(host), within_s=10.0)
