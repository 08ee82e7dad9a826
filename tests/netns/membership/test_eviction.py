"""An evicted host that ignores the record exchanges no frame with a member, and cannot return."""

import shutil
import socket
from functools import partial

import pytest

from meshnet.cli.lab.hosts import UNDERLAY_IPV4, Underlay
from meshnet.cli.lab.partitions import Partitions, build_hub_rules
from meshnet.errors import CloseCode
from meshnet.wire.roster_messages import JoinRefusal
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.balancing import create_service, wait_for_slots
from netns.fixtures.deployment import take_over
from netns.fixtures.eviction import TIMEOUT_S, LockedMesh, run_traffic
from netns.fixtures.fast_path import start_private_switch
from netns.fixtures.naming import parse_dig
from netns.fixtures.policies import DATA_PATHS
from netns.fixtures.tools import wait_until
from support.flow_cache import find_unavailability, read_counter, wait_for_hits
from support.matrix import deep_only

USER_SPACE = DATA_PATHS["user"]
TRUSTED = "--trusted-subnets", str(UNDERLAY_IPV4)


def resolve(mesh, host, name):
    query = "dig", "+time=20", f"@{host.address()}", f"{name}.mesh.internal"
    return parse_dig(mesh.boxes[host].run(*query).stdout).answers


def wait_for_refusal(host):
    def is_refused():
        reasons = (row["reason"] for row in host.call_api("GET", "targets"))
        return any(CloseCode.NOT_A_MEMBER.text in reason for reason in reasons)

    wait_until(is_refused, TIMEOUT_S, "a refused link")


def test_evicted_host_is_cut_off_and_cannot_return(scratch):
    with Site(scratch, 4) as site:
        mesh = LockedMesh(site, 3, *USER_SPACE)
        admin, thief, offline = mesh.admin, mesh.thief, mesh.join(4)
        name, loot = thief.report()["name"], mesh.boxes[thief].address
        wait_until(lambda: name in admin.report()["ipam"]["owners"], TIMEOUT_S, "the thief's range")
        create_service(mesh.members, "any", "role=any", backends=3)
        for each in ("box-3", "host-3.host"):
            wait_until(partial(resolve, mesh, mesh.members[1], each), TIMEOUT_S, each)
        wait_until(lambda: "host-3" in mesh.get_paths(offline), TIMEOUT_S, "the thief's session")
        assert offline.stop() == 0
        with run_traffic(mesh, "direct", "direct") as traffic:
            mesh.freeze()
            traffic.wait_for_frames()
            traffic.assert_cut_off(socket.IPPROTO_UDP, offline=["host-4"])

        def is_reclaimed(host):
            has_name = resolve(mesh, host, "box-3") or resolve(mesh, host, "host-3.host")
            has_range = name in host.report()["ipam"]["owners"]
            return not (has_name or has_range or loot in host.get_endpoints())

        wait_for_slots(mesh.members, "any", 2)
        for host in mesh.members:
            wait_until(partial(is_reclaimed, host), TIMEOUT_S, "no trace of the thief")

        # With its identity, the thief links only to the host that has not heard.
        mesh.partition(Partitions().with_cut(4, 1).with_cut(4, 2))
        thief.kill()
        offline.start()
        thief.options += (Underlay.ipv4(2), Underlay.ipv4(4))
        thief.start()
        wait_for_refusal(thief)
        assert mesh.boxes[thief].reaches(offline.address(), TIMEOUT_S)
        mesh.partition(Partitions())
        expected = {"host-1", "host-2"}
        wait_until(lambda: mesh.get_paths(offline).keys() == expected, TIMEOUT_S, "the eviction")
        targets = offline.address(), *(mesh.boxes[host].address for host in mesh.members)
        assert not any(mesh.boxes[thief].reaches(each, 1) for each in targets)

        # Its token admits no new identity.
        thief.kill()
        shutil.rmtree(thief.directory / "state")
        thief.options = tuple(each for each in thief.options if each not in AUTO)
        thief.start()
        wait_until(lambda: JoinRefusal.CLOSED.text in str(thief.troubles()), TIMEOUT_S, "a refusal")
        for host in (*mesh.members, offline):
            rows = host.call_api("GET", "members")["members"]
            assert [row["nickname"] for row in rows] == ["host-1", "host-2", "host-4"]
            assert "host-3" not in {row["nickname"] for row in host.report()["peers"]}
        for host in mesh.members:
            log = host.log_text()
            assert f"link established peer={name[:8]}" not in log[log.index("member evicted") :]


@deep_only
@pytest.mark.parametrize(
    ("options", "path", "protocol"),
    [
        pytest.param((*USER_SPACE, *TRUSTED), "direct", socket.IPPROTO_UDP, id="trusted"),
        pytest.param((*USER_SPACE, "--force-tcp"), "tcp", None, id="tcp"),
        pytest.param(DATA_PATHS["vxlan"], "fastpath", socket.IPPROTO_UDP, id="vxlan"),
    ],
)
def test_eviction_ends_each_path(site, options, path, protocol):
    mesh = LockedMesh(site, 3, *options)
    with run_traffic(mesh, path, path) as traffic:
        mesh.freeze()
        traffic.wait_for_frames()
        traffic.assert_cut_off(protocol)


@deep_only
def test_eviction_ends_a_relayed_session(site):
    site.underlay.hub.nft(build_hub_rules(Partitions().with_cut(2, 3), 0))
    mesh = LockedMesh(site, 3, *USER_SPACE)
    with run_traffic(mesh, "direct", "relay") as traffic:
        mesh.freeze()
        traffic.wait_for_frames()
        traffic.assert_cut_off(socket.IPPROTO_UDP)


@deep_only
def test_eviction_closes_the_workers_lanes(site):
    mesh = LockedMesh(site, 3, *USER_SPACE, "--workers", "3")

    def count_lanes():
        reports = (host.report()["data_path"]["workers"] for host in mesh.members)
        return [row["lanes"] for rows in reports for row in rows]

    wait_until(lambda: count_lanes() == [2] * 4, TIMEOUT_S, "all lanes")
    with run_traffic(mesh, "direct", "direct") as traffic:
        mesh.freeze()
        traffic.wait_for_frames()
        traffic.assert_cut_off(socket.IPPROTO_UDP)
    assert count_lanes() == [1] * 4


@deep_only
def test_eviction_ends_a_takeover_hold(site):
    mesh = LockedMesh(site, 3, *DATA_PATHS["vxlan"])
    with run_traffic(mesh, "fastpath", "fastpath") as traffic:
        mesh.hold()
        traffic.wait_for_frames(("udp", "tcp"))
        traffic.assert_cut_off(socket.IPPROTO_UDP)


@deep_only
def test_eviction_ends_the_hold_that_a_successor_has_adopted(site):
    mesh = LockedMesh(site, 3, *DATA_PATHS["vxlan"])
    with run_traffic(mesh, "fastpath", "fastpath") as traffic:
        mesh.freeze()  # The thief never negotiates a tunnel with the successor.
        take_over(successor := mesh.members[1])
        wait_until(lambda: "host-1" in mesh.get_paths(successor), TIMEOUT_S, "the admin's session")
        traffic.wait_for_frames(("udp", "tcp"))
        traffic.assert_cut_off(socket.IPPROTO_UDP)


@deep_only
def test_eviction_removes_the_flows_of_open_vswitch(site):
    for number, host in enumerate(site.underlay.hosts, 1):
        site.variables[number] = (f"OVS_RUNDIR={start_private_switch(host, site).directory}",)
    mesh = LockedMesh(site, 3, "--fastpath", "ovs", *TRUSTED)
    with run_traffic(mesh, "fastpath", "fastpath") as traffic:
        mesh.freeze()
        traffic.wait_for_frames()
        traffic.assert_cut_off(socket.IPPROTO_UDP)


@deep_only
def test_eviction_ends_the_tunnel_shortcut(site):
    if reason := find_unavailability():
        pytest.skip(f"not on this machine: {reason}")
    mesh = LockedMesh(site, 3, *DATA_PATHS["vxlan"], "--tunnel-shortcut")
    with run_traffic(mesh, "fastpath", "fastpath") as traffic:
        mesh.freeze()
        for host in mesh.members:
            wait_for_hits(host, read_counter(host, "shortcut_hits"), name="shortcut_hits")
        traffic.assert_cut_off(socket.IPPROTO_UDP)
