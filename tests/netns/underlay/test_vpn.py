"""The overlay stays reachable behind a VPN's policy rules, or a trouble names the rule."""

import contextlib
import signal

import pytest

from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.tools import assert_succeeds, pings, wait_until
from netns.fixtures.vpn import TIMEOUT_S, add_tunnel, configure, dump_routing, get_route

TAILSCALE = (
    "rule add priority 5210 fwmark 0x80000/0xff0000 lookup main",
    "rule add priority 5250 fwmark 0x80000/0xff0000 unreachable",
    "rule add priority 5270 lookup 52",
    "route add default dev vpn0 table 52",
)
VPNS = {
    "tailscale": TAILSCALE,
    "no-priority": (
        "route add default dev vpn0 table 51820",
        "rule add not fwmark 51820 table 51820",
    ),
    "kill-switch": (
        "route add default dev vpn0 table 52",
        "rule add priority 100 lookup 52",
        "rule add priority 101 prohibit",
    ),
    "blackhole": ("route add blackhole default table 52", "rule add priority 2 lookup 52"),
}


@pytest.fixture(scope="module")
def shared_host(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("vpn"), hosts=1) as site:
        host = site.host(1, *AUTO)
        add_tunnel(host.namespace)
        box = host.attach(site.box())
        yield host, [each.partition("/")[0] for each in box.addresses]


@contextlib.contextmanager
def running_vpn(host, commands, families=("-4", "-6")):
    """Apply a VPN's commands; afterwards undo them, and assert that the node follows."""
    namespace = host.namespace
    before = dump_routing(namespace)
    configure(namespace, commands, families)
    yield
    for family in families:
        for command in commands:
            if command.startswith("rule"):
                namespace.run("ip", family, *command.replace("add", "delete").split())
        for table in ("52", "51820"):
            namespace.run("ip", family, "route", "flush", "table", table)
    wait_until(lambda: "6784" not in str(dump_routing(namespace)), TIMEOUT_S, "the table's removal")
    assert len("".join(dump_routing(namespace)).splitlines()) == len("".join(before).splitlines())


def wait_for_overlay(namespace, addresses):
    for address in addresses:
        wait_until(lambda a=address: "meshbr0" in get_route(namespace, a), TIMEOUT_S, address)
        assert pings(namespace, address)


@pytest.mark.parametrize("vpn", VPNS)
def test_overlay_stays_reachable_when_a_vpn_starts(shared_host, vpn):
    host, addresses = shared_host
    assert len(addresses) == 2
    with running_vpn(host, VPNS[vpn]):
        wait_for_overlay(host.namespace, addresses)
        assert "eth0" not in get_route(host.namespace, "192.0.2.99")
        assert "policy-rule" not in host.troubles()


def test_vpn_keeps_its_more_specific_routes_and_a_trouble_names_them(shared_host):
    host, addresses = shared_host
    subnet = next(each for each in ("10.40.0", "10.41.0") if not addresses[0].startswith(each))
    with running_vpn(host, (*TAILSCALE, f"route add {subnet}.0/24 dev vpn0 table 52"), ("-4",)):
        trouble = host.trouble("policy-rule")
        assert "5270" in trouble["text"]
        assert f"{subnet}.0/24" in trouble["text"]
        wait_for_overlay(host.namespace, addresses)
        assert "vpn0" in get_route(host.namespace, f"{subnet}.7")
        host.namespace.run("sh", "-c", trouble["command"])
        wait_until(lambda: "meshbr0" in get_route(host.namespace, f"{subnet}.7"), TIMEOUT_S, subnet)


@pytest.mark.parametrize(
    ("family", "priority", "rule"),
    [
        ("-4", 1, "lookup 52"),
        ("-6", 0, "lookup 52"),
        ("-4", 90, "to 10.32.0.0/12 lookup 52"),
        ("-4", 6000, "to 10.0.0.0/8 prohibit"),
    ],
)
def test_trouble_names_a_rule_that_the_node_cannot_override(shared_host, family, priority, rule):
    host, addresses = shared_host
    commands = (
        "rule add priority 5250 fwmark 0x80000/0xff0000 unreachable",
        "route add default dev vpn0 table 52",
        f"rule add priority {priority} {rule}",
    )

    def find_trouble():
        rows = host.report()["troubles"]
        return next((row for row in rows if f"rule {priority} " in row["text"]), None)

    with running_vpn(host, commands, (family,)):
        trouble = wait_until(find_trouble, TIMEOUT_S, "the trouble")
        assert trouble["id"] == "policy-rule"
        assert not pings(host.namespace, addresses[family == "-6"])
        assert host.namespace.run("sh", "-c", trouble["command"]).returncode == 0
        wait_for_overlay(host.namespace, addresses)


def test_node_started_behind_a_vpn_keeps_the_table_until_reset(site):
    namespace = site.underlay.hosts[0]
    add_tunnel(namespace)
    configure(namespace, TAILSCALE)
    before = dump_routing(namespace)
    host = site.host(1, *AUTO)
    addresses = [each.partition("/")[0] for each in host.attach(site.box()).addresses]
    wait_for_overlay(namespace, addresses)
    host.stop()
    wait_for_overlay(namespace, addresses)
    host.start()
    host.stop(signal.SIGKILL)
    assert_succeeds(host.run_cli("reset", "--force", "--state-dir", host.directory / "state"))
    assert dump_routing(namespace) == before
