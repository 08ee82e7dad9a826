"""Real TCP streams over degraded and congested UDP paths, and the remedy --force-tcp."""

import contextlib

import pytest

from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.paths import get_path, wait_for_path
from netns.fixtures.tools import (
    assert_no_traceback,
    assert_succeeds,
    get_report,
    pings,
    stop_node,
    tcp_connection,
    tcp_listener,
    wait_until,
)
from support.matrix import deep_only
from support.troubles import list_own_troubles


def drop_from(host, source: int, mesh: LabMesh, match: str) -> None:
    rule = f"ip saddr {mesh.underlay.ipv4(source)} {match} drop"
    chain = f"chain input {{ type filter hook input priority 0; {rule}; }}"
    host.namespace.nft(f"table inet degraded{source} {{ {chain}; }}\n")


def reports_loss(host, other) -> bool:
    expected = ("packets-lost", get_report(other)["name"])
    return expected in [(row["id"], row["about"]) for row in list_own_troubles(get_report(host))]


@deep_only
@pytest.mark.timeout(400)
def test_degraded_paths_are_left_or_reported_and_a_congested_one_is_not() -> None:
    # The faults take minutes to show, so each has its own pair of hosts in one mesh.
    with LabMesh(5) as mesh, contextlib.ExitStack() as stack:
        hub, lossy, policed, limited, shaped = mesh.hosts
        mesh.wait_full_mesh(60)
        streams = []
        for source, to in ((hub, lossy), (hub, policed), (limited, hub), (shaped, hub)):
            wait_for_path(source, to, "direct")
            listener = stack.enter_context(tcp_listener(to.namespace, to.overlay_ipv4, 0))
            out = stack.enter_context(tcp_connection(source.namespace, *listener.getsockname()))
            streams.append((out, stack.enter_context(listener.accept()[0])))
        drop_from(lossy, hub.number, mesh, "numgen random mod 100 < 30")
        drop_from(hub, lossy.number, mesh, "numgen random mod 100 < 30")
        drop_from(policed, hub.number, mesh, "meta l4proto udp limit rate over 40 kbytes/second")
        drop_from(hub, limited.number, mesh, "udp length > 500")
        shaper = "tc qdisc add dev eth0 root tbf rate 4mbit burst 16kb latency 50ms"
        assert_succeeds(shaped.namespace.run(*shaper.split()))

        def are_faults_handled() -> bool:
            for out, into in streams:
                out.setblocking(False)
                into.setblocking(False)
                with contextlib.suppress(BlockingIOError):
                    out.send(bytes(1 << 20))
                with contextlib.suppress(BlockingIOError):
                    into.recv(1 << 20)
            assert not reports_loss(hub, shaped)
            return (
                get_path(hub, lossy) == get_path(lossy, hub) == "relay"
                and (reports_loss(policed, hub) or get_path(policed, hub) == "relay")
                and reports_loss(limited, hub)
            )

        wait_until(are_faults_handled, 240, "a relay and two troubles", poll_s=1.0)
        assert get_path(hub, shaped) == "direct"
        stack.close()
        stop_node(limited)
        mesh.start_node(limited, "--force-tcp")
        wait_for_path(limited, hub, "tcp")
        assert pings(limited.namespace, hub.overlay_ipv4, "-s", "1300")
        for host in mesh.hosts:
            assert_no_traceback(host.log.read_text())
