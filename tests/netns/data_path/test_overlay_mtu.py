"""A new mesh gets an overlay MTU that fits its underlay, and every host keeps or adopts it."""

from contextlib import suppress

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.partitions import port_name
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.node.host.overlay_mtu import read_mtu_record
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import COMMAND, parse_join_commands
from netns.fixtures.systemd import SystemdHost, find_skip_reason
from netns.fixtures.tools import get_mtu, pings, wait_until
from support.former_release import LAST_RELEASE
from support.matrix import deep_only

# The hosts are dual-stack, so ESP over IPv6 must fit an underlay MTU of 1450.
FITTING = 1339
VXLAN = ("--bridge", "meshbr0", "--fastpath", "vxlan", "--trusted-subnets", "192.0.2.0/24")


class MtuSite(Site):
    """Hosts whose NICs have the given MTUs, on which a test starts plain nodes."""

    def __init__(self, directory, *mtus):
        super().__init__(directory, len(mtus))
        for namespace, mtu in zip(self.underlay.hosts, mtus, strict=True):
            namespace.ip(f"link set eth0 mtu {mtu}")

    def start(self, number, *options, dials=(), release=()):
        options = (*options, "--address", f"10.32.0.{number}/24", *map(Underlay.ipv4, dials))
        return self.start_node(number, *options, release=release)


def wait_for_mtu(mtu, *nodes):
    """Wait until all nodes run with ``mtu`` and are connected, and pass a packet of that size."""

    def is_agreed():
        with suppress(ApiError):
            reports = [node.report() for node in nodes]
            rows = [row for report in reports for row in report["connections"]]
            is_connected = sum(row["state"] == "established" for row in rows) >= len(nodes)
            return is_connected and {each["mtu"] for each in (*reports, *rows)} == {mtu}
        return False

    wait_until(is_agreed, 30, f"the MTU {mtu} on all hosts")
    address = nodes[-1].report()["overlay_addresses"][0]
    full_size = ("-M", "do", "-s", str(mtu - 28))
    wait_until(lambda: pings(nodes[0].namespace, address, *full_size), 10, "a full-size packet")


def wait_until_final(node):
    wait_until(lambda: read_mtu_record(node.directory / "state").is_final, 15, "the final MTU")


def find_trouble(node, id_):
    return next(iter(node.list_troubles(id_)), None)


def test_joining_host_adopts_the_mtu_and_both_keep_it(scratch):
    with MtuSite(scratch, 1450, 1500) as site:
        second = site.start(2, dials=[1])  # Its peer is still down.
        first = site.start(1)
        wait_for_mtu(FITTING, first, second)
        assert [get_mtu(node.namespace, "mesh0") for node in (first, second)] == [FITTING] * 2
        assert Client(second.api).reload()["unchanged"] == []
        assert f"mtu={FITTING} device=eth0" in first.log_text()
        assert not any(" warning overlay MTU" in node.log_text() for node in (first, second))

        assert (first.stop(), second.stop()) == (0, 0)
        first.namespace.ip("link set eth0 mtu 1500")
        for node in (first, second):
            node.start()
            assert node.report()["mtu"] == FITTING
            assert node.stop() == 0


@deep_only
def test_bottleneck_between_the_hosts_is_measured(scratch):
    with MtuSite(scratch, 1500, 1500) as site:
        site.underlay.hub.ip(*(f"link set {port_name(number)} mtu 1400" for number in (1, 2)))
        first, _ = site.start(1, *VXLAN), site.start(2, *VXLAN, dials=[1])
        trouble = wait_until(lambda: find_trouble(first, "mtu-too-large"), 90, "the trouble")
        assert "--mtu 1346" in trouble["advice"]


@deep_only
def test_lone_hosts_do_not_swap_their_mtus_when_one_connects(scratch):
    with MtuSite(scratch, 1450, 1500) as site:
        first, second = site.start(1), site.start(2)
        Client(second.api).connect([Underlay.ipv4(1)])
        wait_for_mtu(FITTING, first, second)


@deep_only
def test_hosts_that_dial_each_other_agree_once(scratch):
    with MtuSite(scratch, 1500, 1460, 1450) as site:
        nodes = [site.start(1, dials=[2]), site.start(2, dials=[1])]
        wait_for_mtu(1349, *nodes)
        for node in nodes:
            wait_until_final(node)
        wait_for_mtu(1349, *nodes, site.start(3, dials=[2]))


@deep_only
def test_mtu_propagates_through_a_host_that_is_still_joining(scratch):
    with MtuSite(scratch, 1500, 1450, 1460) as site:
        nodes = [site.start(2, dials=[1]), site.start(3, dials=[2]), site.start(1)]
        wait_for_mtu(1376, *nodes)


@deep_only
def test_lone_host_adopts_the_mtu_when_it_is_connected_later(scratch):
    with MtuSite(scratch, 1500, 1450, 1450) as site:
        first, second, third = (site.start(number) for number in (1, 2, 3))
        Client(second.api).connect([Underlay.ipv4(1)])
        wait_for_mtu(1376, first, second)
        Client(first.api).connect([Underlay.ipv4(3)])
        wait_for_mtu(1376, first, second, third)


@deep_only
def test_damaged_record_is_reported_and_adopted_again(scratch):
    with MtuSite(scratch, 1450, 1500) as site:
        first, second = site.start(1), site.start(2, dials=[1])
        wait_for_mtu(FITTING, first, second)
        assert second.stop() == 0
        (second.directory / "state/overlay-mtu/snapshot").write_bytes(b"damaged")
        second.start()
        wait_for_mtu(FITTING, first, second)
        wait_until(lambda: find_trouble(second, "state-damaged"), 10, "the trouble")


@deep_only
@pytest.mark.timeout(300)
def test_installed_hosts_share_the_mtu_and_keep_it_after_a_rollback(scratch):
    with MtuSite(scratch, 1450, 1500) as site:
        first, second = hosts = [site.bare_host(number) for number in (1, 2)]
        join, ping = parse_join_commands(first.read_screen(f"{COMMAND} install"))
        second.check_output(f"{join} && {ping}")
        for host in hosts:
            assert host.report()["mtu"] == FITTING
            assert "mtu" not in host.check_output("cat /etc/meshnet/meshnet.toml")

        # Without a peer, only the stored MTU can keep the second host from choosing 1376.
        first.check_output("meshnet uninstall --keep-state")
        former = " ".join(site.unpack_release(LAST_RELEASE))
        assert second.check_output(f"cd / && {former} {COMMAND} install").count("(build ") == 2
        assert second.report()["mtu"] == FITTING


@deep_only
@pytest.mark.parametrize("is_installed", [False, True])
@pytest.mark.timeout(300)
def test_installer_adopts_the_default_mtu_under_systemd(scratch, is_installed):
    if reason := find_skip_reason():
        pytest.skip(f"not on this machine: {reason}")
    with MtuSite(scratch, 1500, 1450) as site:
        first, second = (site.bare_host(number, SystemdHost) for number in (1, 2))
        join, ping = parse_join_commands(first.read_screen(f"{COMMAND} install"))
        if is_installed:
            second.check_output(f"{COMMAND} install")
            assert second.report()["mtu"] == FITTING
            # The node adopts the MTU only after it has passed its DNS sockets to systemd.
            first.check_output("systemctl stop meshnet")
            second.check_output(join)
            first.check_output("systemctl start meshnet")
            wait_until(lambda: "MTU 1376" in second.run("meshnet status -v").stdout, 60, "the MTU")
            wait_until(lambda: second.run(ping).returncode == 0, 30, "a reply")
        else:
            second.check_output(f"{join} && {ping}")
        assert second.report()["mtu"] == 1376
        assert "mtu" not in second.check_output("cat /etc/meshnet/meshnet.toml")
        assert second.check_output("systemctl show -p NRestarts --value meshnet") == "0\n"
        report = second.report()
        name, address = report["nickname"], report["overlay_addresses"][0]
        query = f"dig +short +tries=1 @{address} {name}.mesh.internal"
        wait_until(lambda: address in second.run(query).stdout.splitlines(), 20, "a DNS answer")
