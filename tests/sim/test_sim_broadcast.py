"""In a mesh larger than `--degree`, each broadcast frame reaches every peer exactly once."""

from collections import Counter
from collections.abc import Collection
from random import Random

import pytest

from meshnet.core.datapath import broadcast
from meshnet.core.discovery.neighbours import FULL_MESH_AFTER_S
from meshnet.core.topology.broadcast_tree import CONVERGENCE_S
from meshnet.errors import DropReason
from meshnet.ids import PeerName
from meshnet.testing import Cluster, Host
from meshnet.wire.datagram import HEADER, PartType, pack_part, parse_parts
from meshnet.wire.key_lifetime import KeyLifetime
from support.broadcasts import get_broadcaster
from support.clusters import connect_star, form_mesh
from support.matrix import deep_only, seeds
from support.samples import BROADCAST, ethernet
from support.sparse import (
    Edges,
    build_sparse_mesh,
    chordal_ring,
    get_host_mac,
    has_converged,
    line,
    ring,
    wait_for_convergence,
)

MARKER = b"a marker of thirty-two bytes, yes"
TOPOLOGIES = [(line(8), 8), (ring(10), 10), (chordal_ring(12, 1), 12), (chordal_ring(14, 2), 14)]


class BroadcastTraffic:
    """Sends distinct broadcast frames, and checks their delivery."""

    def __init__(self, hosts: list[Host]) -> None:
        self.hosts = hosts
        self.sent: list[tuple[Host, bytes]] = []
        for host in hosts:
            host.frames.clear()

    def send(self, host: Host) -> None:
        payload = MARKER + len(self.sent).to_bytes(4, "big")
        frame = ethernet(BROADCAST, get_host_mac(self.hosts, host), payload)
        self.sent.append((host, frame))
        host.send(frame)

    def send_from_all(self, times: int = 1, *, every_s: float = 0.0) -> None:
        for _ in range(times):
            for host in self.hosts:
                if host.up:
                    self.send(host)
            self.hosts[0].cluster.run_for(every_s)

    def list_errors(self, among: Collection[Host] | None = None) -> list[tuple[str, str, int]]:
        """Return (receiver, sender, count) for each frame that was lost or duplicated."""
        errors: list[tuple[str, str, int]] = []
        for receiver in among if among is not None else self.hosts:
            received = Counter(receiver.frames)
            errors += [
                (receiver.nickname, sender.nickname, received[frame])
                for sender, frame in self.sent
                if received[frame] != (sender is not receiver)
            ]
        return errors


def count_drops(hosts: list[Host]) -> Counter[DropReason]:
    return sum((host.engine.counters.drops for host in hosts), Counter[DropReason]())


def count_duplicates(hosts: list[Host]) -> list[int]:
    return [host.engine.counters.broadcasts_repeated for host in hosts]


def disable_trees(hosts: list[Host]) -> None:
    for host in hosts:
        get_broadcaster(host.engine).tree_children = None


def learn_trees(hosts: list[Host]) -> None:
    """Let the topology converge, and make every host compute its part of each broadcast tree."""
    cluster = hosts[0].cluster
    cluster.run_for(CONVERGENCE_S)
    BroadcastTraffic(hosts).send_from_all(1)
    cluster.run_for(1.0)


@deep_only
@pytest.mark.parametrize("seed", seeds(1))
def test_link_churn_causes_no_loss_and_little_flooding(seed: int) -> None:
    """A large mesh always has some link churn, which its sessions survive."""
    cluster = Cluster(seed=seed, delay_s=0.01)
    hosts = connect_star([cluster.add(f"host{number}", degree=6) for number in range(16)])
    cluster.run_for(60.0)
    learn_trees(hosts)
    before, traffic, draw = sum(count_duplicates(hosts)), BroadcastTraffic(hosts), Random(seed)
    by_name = {host.name: host for host in hosts}
    for step in range(200):
        traffic.send(hosts[5])
        cluster.run_for(0.05)
        if step % 30 == 10:
            one = draw.choice(hosts)
            cluster.reset(one, by_name[draw.choice(sorted(one.engine.links.by_peer))])
    cluster.run_for(3.0)
    assert traffic.list_errors() == []
    # With flooding, each peer would receive one copy over each of its links.
    superfluous = sum(len(host.engine.links.by_peer) - 1 for host in hosts)
    assert sum(count_duplicates(hosts)) - before < 0.2 * 200 * superfluous


@pytest.mark.slow
@deep_only(cases=["edges0-8", "edges1-10", "edges3-14"])
@pytest.mark.parametrize(("edges", "count"), TOPOLOGIES)
def test_every_broadcast_is_delivered_once_from_the_first_frame(edges: Edges, count: int) -> None:
    hosts = wait_for_convergence(build_sparse_mesh(edges, count))
    traffic = BroadcastTraffic(hosts)
    traffic.send_from_all(5, every_s=0.2)
    hosts[0].cluster.run_for(2.0)
    assert traffic.list_errors() == []
    assert not count_drops(hosts)
    assert {host.engine.counters.broadcasts_sent for host in hosts} == {5}


def test_full_mesh_replicates_broadcasts_as_unicast() -> None:
    cluster = Cluster(seed=1)
    hosts = [cluster.add(f"host{number}", degree=3) for number in range(4)]
    form_mesh(hosts, within_s=10, settle_s=1.0)
    traffic = BroadcastTraffic(hosts)
    traffic.send_from_all(2)
    cluster.run_for(1.0)
    assert traffic.list_errors() == []
    assert [host.engine.counters.broadcasts_sent for host in hosts] == [0] * 4
    # One more peer switches the mesh to broadcast trees, and its departure switches it back.
    one_more = cluster.add("one more", degree=3)
    one_more.connect(hosts[0])
    cluster.run_until(lambda: has_converged([*hosts, one_more]), within_s=10)
    traffic.send_from_all(2)
    cluster.run_for(1.0)
    assert traffic.list_errors() == []
    assert [host.engine.counters.broadcasts_sent for host in hosts] == [2] * 4
    one_more.stop()
    # Hysteresis keeps a mesh of fluctuating size from switching each time.
    cluster.run_for(FULL_MESH_AFTER_S + 1.0)
    cluster.run_until(cluster.meshed, within_s=10)
    traffic.send_from_all(2)
    cluster.run_for(1.0)
    assert traffic.list_errors() == []
    assert [host.engine.counters.broadcasts_sent for host in hosts] == [2] * 4


@deep_only
@pytest.mark.parametrize("seed", seeds(1))
def test_flooding_survives_cuts_without_loss_or_duplication(seed: int) -> None:
    edges = chordal_ring(10, seed)
    hosts = wait_for_convergence(build_sparse_mesh(edges, 10, seed=seed))
    cluster = hosts[0].cluster
    disable_trees(hosts)  # A tree would lose frames until the link failure is detected.
    traffic = BroadcastTraffic(hosts)
    rng = cluster.rng.stream("cuts")
    for _ in range(4):
        one, other = edges[rng(1)[0] % len(edges)]
        cluster.cut(hosts[one], hosts[other])
        traffic.send_from_all(10, every_s=0.25)
        cluster.mend(hosts[one], hosts[other])
        traffic.send_from_all(10, every_s=0.25)
    cluster.run_for(3.0)
    assert traffic.list_errors() == []


@pytest.mark.slow
@deep_only(cases=["edges0-8", "edges1-10", "edges3-14"])
@pytest.mark.parametrize(("edges", "count"), TOPOLOGIES)
def test_known_tree_delivers_one_copy_per_peer(edges: Edges, count: int) -> None:
    hosts = wait_for_convergence(build_sparse_mesh(edges, count))
    cluster = hosts[0].cluster
    learn_trees(hosts)
    traffic = BroadcastTraffic(hosts)
    duplicates = count_duplicates(hosts)
    relayed = sum(host.engine.counters.broadcasts_passed_on for host in hosts)
    traffic.send_from_all(3, every_s=0.3)
    cluster.run_for(2.0)
    assert traffic.list_errors() == []
    # No duplicate datagram was received either.
    assert count_duplicates(hosts) == duplicates
    assert sum(host.engine.counters.broadcasts_passed_on for host in hosts) > relayed
    assert not count_drops(hosts)


@pytest.mark.slow
def test_unknown_tree_falls_back_to_flooding() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(chordal_ring(12, 3), 12))
    disable_trees(hosts)
    duplicates = count_duplicates(hosts)
    BroadcastTraffic(hosts).send_from_all()
    hosts[0].cluster.run_for(1.0)
    assert all(
        now > before for now, before in zip(count_duplicates(hosts), duplicates, strict=True)
    )


@deep_only
def test_trees_are_recomputed_after_link_failure() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(edges := chordal_ring(12, 3), 12))
    cluster = hosts[0].cluster
    learn_trees(hosts)
    for one, other in edges[::4]:
        cluster.cut(hosts[one], hosts[other])
        traffic = BroadcastTraffic(hosts)
        traffic.send_from_all(10, every_s=0.2)  # This traffic exposes the failure.
        traffic = BroadcastTraffic(hosts)
        traffic.send_from_all(10, every_s=0.2)
        cluster.run_for(2.0)
        assert traffic.list_errors() == []
        learn_trees(hosts)
        duplicates = count_duplicates(hosts)
        traffic = BroadcastTraffic(hosts)
        traffic.send_from_all()
        cluster.run_for(1.0)
        assert traffic.list_errors() == []
        assert count_duplicates(hosts) == duplicates
        cluster.mend(hosts[one], hosts[other])
        cluster.run_until(lambda: has_converged(hosts), within_s=60.0, every_s=0.1)


@pytest.mark.slow
def test_sender_rekey_or_restart_loses_no_frames() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(ring(8), 8))
    cluster = hosts[0].cluster
    source = hosts[3]
    traffic = BroadcastTraffic(hosts)
    for _ in range(50):  # The sender rekeys twice during this loop.
        traffic.send(source)
        cluster.run_for(5.0)
    assert traffic.list_errors() == []
    keys = get_broadcaster(hosts[7].engine).keys
    assert 2 <= len(keys) <= 3
    source.restart()
    cluster.run_until(lambda: has_converged(hosts), within_s=20, every_s=0.1)
    before = len(traffic.sent)
    for _ in range(3):
        traffic.send(source)
        cluster.run_for(0.5)
    others = [host for host in hosts if host is not source]
    assert traffic.list_errors(others) == []
    assert len(traffic.sent) == before + 3
    assert not count_drops(hosts) - Counter({DropReason.UNKNOWN_SESSION: 1000})


@pytest.mark.slow
def test_sender_keys_expire() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(ring(6), 6))
    cluster = hosts[0].cluster
    BroadcastTraffic(hosts).send_from_all()
    cluster.run_for(1.0)
    assert [len(get_broadcaster(host.engine).keys) for host in hosts] == [6] * 6
    cluster.run_for(250.0)
    assert [len(get_broadcaster(host.engine).keys) for host in hosts] == [0] * 6


def test_late_joiner_receives_subsequent_broadcasts() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(line(6), 6))
    cluster = hosts[0].cluster
    BroadcastTraffic(hosts).send_from_all(3, every_s=0.1)
    late = cluster.add("late", degree=3)
    for host in hosts[:-1]:
        cluster.cut(late, host)
    late.connect(hosts[-1])
    hosts.append(late)
    cluster.run_until(lambda: has_converged(hosts), within_s=20, every_s=0.1)
    for host in hosts:
        host.frames.clear()
    traffic = BroadcastTraffic(hosts)
    traffic.send_from_all(2, every_s=0.2)
    cluster.run_for(2.0)
    assert traffic.list_errors() == []
    # The key arrived through five relays that already had it.
    assert get_broadcaster(late.engine).keys.get(get_sender_key_id(hosts[0])) is not None


def get_sender_key_id(host: Host) -> tuple[PeerName, int]:
    local_key = get_broadcaster(host.engine)._local_key
    assert local_key is not None
    return (host.name, local_key.signed.id)


@pytest.mark.slow
def test_lost_key_requests_are_retried() -> None:
    """An unanswered key request is retransmitted, over another path if there is one."""
    hosts = wait_for_convergence(build_sparse_mesh(chordal_ring(10, 5), 10))
    disable_trees(hosts)
    cluster = hosts[0].cluster
    cluster.impair(loss=0.2)
    traffic = BroadcastTraffic(hosts)
    traffic.send_from_all(1)
    cluster.run_for(5.0)
    # With two or more paths to each peer, nearly all frames arrive despite 20 % loss.
    assert len(traffic.list_errors()) < 0.15 * 9 * 10
    assert all(count <= 1 for _, _, count in traffic.list_errors())
    assert count_drops(hosts)[DropReason.NO_SENDER_KEY] == 0


def test_loss_drops_frames_without_key_request_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(broadcast, "MAX_KEY_REQUESTS", 1)
    hosts = wait_for_convergence(build_sparse_mesh(chordal_ring(10, 5), 10))
    hosts[0].cluster.impair(loss=0.2)
    BroadcastTraffic(hosts).send_from_all(1)
    hosts[0].cluster.run_for(5.0)
    assert count_drops(hosts)[DropReason.NO_SENDER_KEY] > 0


def test_broadcast_payload_and_key_are_never_sent_in_plaintext() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(line(5), 5))
    cluster = hosts[0].cluster
    traffic = BroadcastTraffic(hosts)
    traffic.send_from_all(2, every_s=0.3)
    cluster.run_for(1.0)
    assert traffic.list_errors() == []
    assert not any(MARKER in packet.data for packet in cluster.trace)
    # The sender key is distributed only within sessions.
    local_key = get_broadcaster(hosts[0].engine)._local_key
    assert local_key is not None
    assert not any(local_key.signed.key in packet.data for packet in cluster.trace)


def test_malicious_relay_cannot_modify_replay_or_block_broadcasts() -> None:
    hosts = wait_for_convergence(build_sparse_mesh(line(6), 6, degree=3))
    cluster = hosts[0].cluster
    relay, next_one = hosts[2], hosts[3]
    send_part = relay.engine.data_path.transmitter.send_part

    def tampering(
        peer: PeerName, part: bytes, now: float, *, expects_response: bool = True
    ) -> bool:
        if part[0] == PartType.BROADCAST and peer == next_one.name:
            [(_, body)] = parse_parts(part)
            # Send a counter far ahead under the same key, modified content, and a replay.
            _, _, _, key_id, _ = HEADER.unpack_from(body, 17)
            ahead = body[:17] + HEADER.pack(6, 0, 0, key_id, 2**40) + body[33:]
            changed = body[:-1] + bytes((body[-1] ^ 1,))
            for forged in (ahead, changed, body, body):
                send_part(peer, pack_part(PartType.BROADCAST, forged), now)
            return True
        return send_part(peer, part, now, expects_response=expects_response)

    relay.engine.data_path.transmitter.send_part = tampering  # type: ignore[method-assign]
    traffic = BroadcastTraffic(hosts)
    traffic.send_from_all(4, every_s=0.3)
    cluster.run_for(2.0)
    assert traffic.list_errors() == []
    assert count_drops(hosts)[DropReason.BAD_TAG] > 0


def test_sender_keys_follow_configured_lifetime() -> None:
    """`EngineConfig.key_life` applies to sender keys as it does to sessions."""
    cluster = Cluster(seed=1)
    hosts = [
        cluster.add(f"host{number}", degree=1, key_life=KeyLifetime(rekey_after_s=5.0))
        for number in range(3)
    ]
    wait_for_convergence(connect_star(hosts))
    traffic = BroadcastTraffic(hosts)
    traffic.send(hosts[0])
    first = get_sender_key_id(hosts[0])
    cluster.run_for(4.9)
    traffic.send(hosts[0])
    assert get_sender_key_id(hosts[0]) == first
    cluster.run_for(0.2)
    traffic.send(hosts[0])
    assert get_sender_key_id(hosts[0]) != first
    cluster.run_for(1.0)
    assert traffic.list_errors() == []
