"""A library peer without a frame port needs no ``mtu=``, and has no vote on the mesh's MTU."""

import asyncio

import pytest

from meshnet.events import MessageAnswered
from meshnet.ids import ENFORCES_POLICY, PROVISIONAL_MTU
from meshnet.testing import Cluster, MemoryPort
from support.local_mesh import local_mesh
from support.polling import until
from support.samples import BROADCAST, ethernet, mac


@pytest.mark.parametrize(
    ("has_port", "capabilities", "has_vote"),
    [(False, 0, False), (True, 0, True), (False, ENFORCES_POLICY, True)],
    ids=["no frame port", "a frame port", "a node with --no-tap"],
)
def test_only_a_library_peer_without_a_frame_port_has_no_mtu(has_port, capabilities, has_vote):
    async def test(host_port, port):
        async with (
            local_mesh(port=host_port, mtu=1300) as host,
            local_mesh(host, port=port, capabilities=capabilities) as peer,
        ):
            await host.wait_connected(timeout_s=30)
            await peer.wait_connected(timeout_s=30)
            await until(lambda: peer.name in host.get_capabilities())
            assert has_vote != bool(host.get_capabilities()[peer.name] & PROVISIONAL_MTU)
            [row] = [row for row in host.connections() if row["state"] == "established"]
            assert row["mtu"] == (1376 if has_vote else None)
            for one, other in ((host, peer), (peer, host)):
                causes = [each["cause"] for each in one.explain(other.name)["causes"]]
                assert has_vote == ("mtu_mismatch" in causes)
                assert has_vote == any("MTU" in each["reason"] for each in one.connections())

    with MemoryPort() as host_port, MemoryPort() as port:
        asyncio.run(test(host_port, port if has_port else None))


def test_peer_repeats_the_most_common_mtu_so_that_release_0_5_sees_no_mismatch():
    cluster = Cluster()
    library = cluster.add("library", capabilities=PROVISIONAL_MTU)
    hosts = [cluster.add(f"host{n}", overlay_mtu=mtu) for n, mtu in enumerate((1369, 1369, 1300))]
    for host in hosts:
        host.connect(library)
        cluster.run_for(5)
    assert hosts[0].engine.parts.records[library.name].overlay_mtu == 1369


def test_peer_relays_frames_that_exceed_its_default_mtu():
    cluster = Cluster()
    library = cluster.add("library", capabilities=PROVISIONAL_MTU)
    one, other = (cluster.add(name, overlay_mtu=8876) for name in ("one", "other"))
    cluster.cut(one, other)
    for host in (one, other):
        host.connect(library)
    cluster.run_for(30)
    request = ethernet(BROADCAST, mac(1)).ljust(8000, b"\0")
    reply = ethernet(mac(1), mac(2)).ljust(8000, b"\0")
    for host, frame in ((one, request), (other, reply)):
        host.send(frame)
        cluster.run_for(1)
    assert request in other.frames
    assert reply in one.frames


def test_messages_pass_an_underlay_with_a_small_mtu():
    cluster = Cluster()
    cluster.datagram_filter = lambda _source, _to, data: len(data) <= 700
    library, host = cluster.add("library", capabilities=PROVISIONAL_MTU), cluster.add("host")
    library.connect(host)
    cluster.run_until(cluster.meshed, within_s=10)
    library.engine.messaging.send(host.name, "topic", bytes(1024), timeout_s=5, now=cluster.now)
    library.drain()
    cluster.run_until(lambda: library.events_of(MessageAnswered), within_s=2)
