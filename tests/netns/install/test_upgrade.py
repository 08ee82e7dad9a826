"""Upgrade and rollback of one host in a mesh that runs the last release."""

from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO, CURRENT_RELEASE
from netns.fixtures.naming import attach_container, find_skip_reason
from netns.fixtures.standing import CONTINUES, Route, Standing
from netns.fixtures.tools import Transfer, pings, wait_until, wait_until_equal
from support.former_release import LAST_RELEASE
from support.matrix import deep_only

pytestmark = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason())

STATIC_ADDRESS = "10.32.7.7"
STATIC_RECORDS = {"printer": "192.168.5.1", "scanner": "192.168.5.2"}


def describe_name(row):
    """Return a row of `meshnet dns ls`. Only release 0.5 lists a static record under a host."""
    return tuple((row | {"host": "", "peer": ""} if row["kind"] == "added" else row).items())


def capture_state(host):
    """Return everything that a change of release must preserve, as ``host`` reports it."""
    return {
        "peer": host.report()["name"],
        "range": host.report()["ipam"]["range"],
        "address": host.address(),
        "allocations": host.get_allocations(),
        "endpoints": {(row["peer"], row["id"]): row for row in host.run_json("ps")},
        "names": sorted(map(describe_name, host.call_api("GET", "dns"))),
    }


def check_state(host, expected):
    wait_until_equal(lambda: capture_state(host), expected, 20, "the previous state")


def check_connectivity(hosts, containers):
    """Check that every container keeps its addresses, resolves all names and reaches all others."""
    reachable = {f"host-{number}": host.address() for number, host in enumerate(hosts, 1)}
    reachable |= {name: container.box.address for name, container in containers.items()}
    for host in hosts:
        wait_until(lambda h=host: h.report()["dns"]["listen"], 10, "the DNS server")
    for container in containers.values():
        assert container.box.get_addresses() == container.box.addresses
        for name, address in (reachable | STATIC_RECORDS).items():
            wait_until(lambda c=container, n=name, a=address: c.resolve(n) == [a], 10, name)
        # The third underlay host has no node, so reaching it requires masquerading.
        for address in (*reachable.values(), Underlay.ipv4(3)):
            assert container.box.reaches(address), address
    for host in hosts:
        wait_until(lambda h=host: not h.troubles(), 10, "all troubles to clear")


@pytest.mark.timeout(300)
def test_upgrade_and_rollback_preserve_addresses_attachments_and_names(site):
    previous_release = site.unpack_release(LAST_RELEASE)
    upgraded = site.host(1, *AUTO, release=previous_release)
    unchanged = site.host(2, *AUTO, target=1, release=previous_release)
    hosts = (upgraded, unchanged)
    containers = {
        "web": attach_container(site, upgraded, "web", STATIC_ADDRESS),
        "db": attach_container(site, unchanged, "db"),
    }
    assert containers["web"].box.address == STATIC_ADDRESS
    for host, (name, address) in zip(hosts, STATIC_RECORDS.items(), strict=True):
        host.run_json("dns", "add", name, address)
    check_connectivity(hosts, containers)

    web, db = containers["web"].box, containers["db"].box
    routes = {
        "outbound": Route(web, db, (db.address, 7000), 7000),
        "inbound": Route(db, web, (web.address, 7000), 7000),
    }
    standing = site.enter_context(Standing(routes))

    # The rollback also covers the state that the current release wrote after the upgrade.
    for phase, release in (("upgrade", CURRENT_RELEASE), ("rollback", previous_release)):
        before = [capture_state(host) for host in hosts]
        upgraded.switch_release(release)
        standing.expect(lambda *_: {CONTINUES}, 30)
        for host, expected in zip(hosts, before, strict=True):
            check_state(host, expected)
        check_connectivity(hosts, containers)

        for number, host in enumerate(hosts, 1):
            in_use = {
                address
                for each in hosts
                for address in (*each.get_allocations(), *each.get_endpoints())
            }
            name = f"{phase}-{number}"
            containers[name] = attach_container(site, host, name)
            assert containers[name].box.address not in in_use
        check_connectivity(hosts, containers)


@deep_only
@pytest.mark.timeout(300)
def test_relayed_traffic_arrives_intact_with_every_mix_of_releases(site):
    previous_release = site.unpack_release(LAST_RELEASE)
    site.underlay.cut(1, 3)
    relay = site.host(2, *AUTO, release=previous_release)
    one, other = (site.host(n, *AUTO, target=2, release=previous_release) for n in (1, 3))

    def count_relayed():
        return relay.report()["data_path"]["counters"]["datagrams_relayed"]

    def check_transfer(source, destination):
        address = destination.address()
        wait_until(lambda: pings(source.namespace, address), 60, "a relayed path")
        target = count_relayed() + 5000
        with Transfer(
            source, SimpleNamespace(namespace=destination.namespace, overlay_ipv4=address)
        ):
            wait_until(lambda: count_relayed() >= target, 60, "a relayed transfer")

    # With both directions, these steps produce each of the six mixed paths.
    for host, release in (
        (one, CURRENT_RELEASE),
        (other, CURRENT_RELEASE),
        (relay, CURRENT_RELEASE),
        (one, previous_release),
        (other, previous_release),
    ):
        host.switch_release(release)
        check_transfer(one, other)
        check_transfer(other, one)
