"""IPAM on real hosts and containers, across state loss, partitions, resets and peer removal."""

import contextlib
import itertools
import subprocess
import threading
from functools import partial
from ipaddress import ip_address, ip_network

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.errors import ApiError
from netns.fixtures.attaching import AUTO
from netns.fixtures.containers import container
from netns.fixtures.tools import get_error_line, pings, wait_until
from support.matrix import deep_only

SMALL_RANGE = ("--ipalloc-range", "10.32.0.0/27")


def allocate_many(host, count=1000):
    for number in range(count):
        yield host.call_api("POST", "ipam/allocate", id=f"{number}", timeout_s=2)["address"]


def allocate_until_failure(host, code="no_address"):
    """Allocate addresses until the node fails with ``code``, and return them."""
    found = []
    with pytest.raises(ApiError) as caught:
        found.extend(allocate_many(host))
    assert caught.value.code == code, caught.value
    return found


def is_unreachable(host, nickname):
    return any(row["gone"] for row in host.report()["peers"] if row["nickname"] == nickname)


@deep_only
def test_containers_keep_addresses_when_all_hosts_lose_state(site):
    one, other = site.pair(*SMALL_RANGE)
    web, db = one.attach(site.box()), other.attach(site.box())
    used = {web.address, db.address, one.address(), other.address()}
    one.lose_state()
    other.lose_state()
    other = site.host(2, *AUTO, *SMALL_RANGE)
    one = site.host(1, *AUTO, *SMALL_RANGE, target=2)
    for address in used:
        wait_until(
            lambda a=address: other.get_endpoints().get(a, {}).get("state") == "ok", 10, address
        )
    assigned = allocate_until_failure(other)
    assert len({*assigned, *used}) == len(assigned) + len(used) == 30
    assert web.reaches(db.address)
    assert web.reaches(Underlay.ipv4(3))


@deep_only
def test_host_that_lost_state_removes_its_old_identity_by_nickname(site):
    one, other = site.pair()
    web = other.attach(site.box())
    other.lose_state()
    other.start()
    wait_until(
        lambda: is_unreachable(other, "host-2") and is_unreachable(one, "host-2"),
        10,
        "the old peer to be unreachable",
    )
    assert other.run_cli("rmpeer", "host-2").returncode == 0
    wait_until(
        lambda: one.get_endpoints().get(web.address, {}).get("state") == "ok", 10, "the claim"
    )
    assert web.get_addresses() == web.addresses


def test_only_claims_wait_for_an_unreachable_owner(site):
    one, other = site.pair()
    other.address()
    address = "10.32.0.1" if one.address() != "10.32.0.1" else "10.32.0.2"
    one.kill()
    with pytest.raises(ApiError, match=f"{address} .*host-1") as caught:
        other.call_api("POST", "ipam/claim", id="web", address=address, timeout_s=0.3)
    assert caught.value.code == "no_address"
    web = other.attach(site.box(), "auto", "192.168.7.1/24")
    assert sorted(other.run_cli("detach", web.pid).stdout.split()) == sorted(web.addresses)
    waiting = threading.Thread(target=other.attach, args=(web, address))
    waiting.start()
    one.start()
    waiting.join()
    assert web.get_addresses() == [f"{address}/12"]


@deep_only
def test_rolling_reset_leaks_no_address(site):
    hosts = list(site.pair(*SMALL_RANGE))
    for number, target in ((1, 2), (2, 1)):
        hosts[target - 1].address()
        hosts[number - 1].attach(site.box())
        assert hosts[number - 1].run_cli("reset", "--force").returncode == 0
        hosts[number - 1] = site.host(number, *AUTO, *SMALL_RANGE, target=target)
    addresses = {host.address() for host in hosts}
    assert len(allocate_until_failure(hosts[0])) == 28
    assert hosts[0].get_endpoints().keys() == addresses


@deep_only
def test_removing_a_dead_host_releases_its_addresses_and_endpoints(site):
    one, other = site.pair(*SMALL_RANGE)
    web, third = one.attach(site.box()), site.host(3, *AUTO, *SMALL_RANGE, target=1)
    wait_until(
        lambda: len(third.get_endpoints()) == len(other.get_endpoints()) == 4, 10, "all endpoints"
    )
    one.kill()
    wait_until(
        lambda: is_unreachable(other, "host-1") and is_unreachable(third, "host-1"),
        10,
        "failure detection",
    )
    assert third.get_endpoints()[web.address]["state"] == "out of reach"
    allocate_until_failure(other)
    command = other.trouble("no-free-address")["text"].split("`")[1]
    assert other.run_cli(*command.split()[1:]).returncode == 0
    assert other.attach(site.box()).reaches(third.attach(site.box()).address)
    assert {row["host"] for row in third.get_endpoints().values()} == {"host-2", "host-3"}
    assert "no-free-address" not in other.troubles()


def test_any_host_can_initialise_ipam_and_static_addresses_stay_reserved(site):
    static = site.host(1, "--address", "10.32.0.1/27")
    without_ipam = site.host(2, "--ipalloc-range=", "--no-tap", target=1)
    assert [host.report()["ipam"]["range"] for host in (static, without_ipam)] == ["", ""]
    requester = site.host(
        3, "--bridge", "meshbr0", "--address", "10.32.0.3/27", *SMALL_RANGE, target=1
    )
    assert requester.report()["ipam"]["range"] == "10.32.0.0/27"
    assert requester.run_cli("ipam", "allocate", "0").returncode == 0
    assert len({*allocate_many(requester, 12), "10.32.0.1", "10.32.0.3"}) == 14
    name = static.report()["name"]
    wait_until(lambda: name in requester.report()["ipam"]["owners"], 10, "the static host's claim")
    assigned = allocate_until_failure(requester)
    assert len({*assigned, "10.32.0.1", "10.32.0.3"}) == len(assigned) + 2 == 30
    assert static.get_allocations() == {"10.32.0.1": "host/fixed"}
    assert "--ipalloc-range" in get_error_line(without_ipam.run_cli("ipam", "allocate", "web"), 1)


@deep_only
def test_merging_meshes_renumbers_only_the_newer_of_two_duplicates(site):
    one, other = site.host(1, *AUTO), site.host(2, *AUTO)
    older, unaffected = one.attach(site.box(), "10.32.0.7"), other.attach(site.box())
    third = site.host(3, *AUTO, target=2)
    newer = third.attach(site.box(), "10.32.0.7")
    one.run_cli("connect", Underlay.ipv4(3))
    wait_until(
        lambda: newer.get_addresses() not in ([], newer.addresses), 20, "a replacement address"
    )
    assert (older.get_addresses(), unaffected.get_addresses()) == (
        older.addresses,
        unaffected.addresses,
    )
    assert newer.reaches(older.address)
    assert older.reaches(unaffected.address)
    assert "address-lost" not in third.troubles()


def test_renumbered_container_keeps_its_subnet_and_other_addresses(site):
    one, other = site.host(1, *AUTO), site.host(2, *AUTO)
    older = one.attach(site.box(), "10.32.5.7/24")
    newer = other.attach(site.box(), "10.32.5.7/24", "192.168.7.1/24")
    one.run_cli("connect", Underlay.ipv4(2))
    wait_until(
        lambda: len(set(newer.get_addresses()) - {"10.32.5.7/24"}) == 2, 20, "a replacement address"
    )
    assert "192.168.7.1/24" in newer.get_addresses()
    assert newer.reaches(older.address)
    assert [each for each in newer.get_addresses() if not each.endswith("/24")] == []
    wait_until(lambda: "address-lost" not in other.troubles(), 5, "the trouble to clear")


def test_merged_meshes_keep_both_ranges_and_allocate_from_the_lower(site):
    one, other = (
        site.host(1, *AUTO, *SMALL_RANGE),
        site.host(2, *AUTO, "--ipalloc-range", "10.77.0.0/24"),
    )
    old = other.attach(site.box())
    other.run_cli("connect", Underlay.ipv4(1))
    text = other.trouble("range-differs")["text"]
    assert text.index("10.77.0.0/24") < text.index("10.32.0.0/27")  # Configured, then in use.
    assert other.attach(site.box()).reaches(one.address())
    assert other.attach(old).get_addresses() == old.addresses
    assert old.reaches(Underlay.ipv4(3))


def test_restart_with_another_range_keeps_allocations_and_reports_it(site):
    host = site.host(1, *AUTO, *SMALL_RANGE)
    host.attach(site.box())
    before = host.get_allocations()
    host.stop()
    host = site.host(1, *AUTO, "--ipalloc-range", "10.77.0.0/24")
    assert host.trouble("range-differs")
    assert host.get_allocations() == before


def test_range_avoids_first_hosts_routes_and_never_shadows_a_later_hosts(site):
    site.underlay.hosts[0].ip("addr add 10.40.0.1/16 dev eth0")
    site.underlay.hosts[1].ip("addr add 10.170.0.1/16 dev eth0")
    one, other = site.pair()
    assert one.report()["ipam"]["range"] == "10.160.0.0/12"
    text = other.trouble("no-host-address")["text"]
    for value in ("10.170.0.0/16", "eth0", "10.160.0.0/12"):
        assert value in text
    assert other.get_allocations() == {}
    other.namespace.ip("addr del 10.170.0.1/16 dev eth0")
    assert pings(one.namespace, other.address())


def test_manually_assigned_address_is_claimed_while_its_port_exists(site):
    host = site.host(1, *AUTO)
    with container(host.namespace, 10) as manual:
        manual.namespace.run("ping", "-c1", "-W0.1", "10.32.0.11")
        wait_until(
            lambda: host.get_allocations().get(manual.ipv4) == "seen/veth10", 10, "the claim"
        )
    wait_until(lambda: manual.ipv4 not in host.get_allocations(), 10, "the release")


@pytest.mark.parametrize(
    ("range_", "taken"), [("10.32.0.0/29", "10.32.0.5"), ("fd32::/125", "fd32::5")]
)
def test_address_of_an_idle_neighbour_is_not_allocated(site, range_, taken):
    namespace = site.underlay.hosts[0]
    namespace.ip("link add br0 mtu 1376 up type bridge")
    with container(namespace, 5, "br0"):
        host = site.host(1, "--bridge", "br0", "--ipalloc-range", range_)
        assigned = allocate_until_failure(host)
        assert len(assigned) >= 5
        assert taken not in assigned
        assert host.get_allocations()[taken] == "seen/veth5"


@pytest.mark.parametrize("is_remote", [False, True])
def test_observed_address_is_taken_over_only_once_its_holder_is_silent(site, is_remote):
    one, other = site.pair()
    claim = partial((other if is_remote else one).call_api, "POST", "ipam/claim", id="moved")
    with container(one.namespace, 24) as old:
        old.namespace.run("ping", "-c1", "-W0.1", "10.32.0.11")
        wait_until(lambda: old.ipv4 in one.get_allocations(), 10, "the claim")
        with pytest.raises(ApiError, match="seen/veth24"):
            claim(address=old.ipv4)
        old.namespace.ip("address flush dev eth0")
        assert claim(address=old.ipv4)["address"] == old.ipv4


def test_configured_range_wins_although_its_host_has_no_address(site):
    one = site.host(1, "--bridge", "meshbr0", "--ipalloc-range", "10.200.0.0/16")
    other = site.host(2, "--bridge", "meshbr0", target=1)
    wait_until(lambda: one.report()["connections"], 10, "the link")
    assert other.attach(site.box()).address.startswith("10.200.")


def test_allocation_from_the_range_avoids_a_subnet_in_use_until_the_rest_is_taken(site):
    host, subnet = site.host(1, *SMALL_RANGE), ip_network("10.32.0.8/29")
    host.call_api("POST", "ipam/allocate", id="app", subnet=str(subnet))
    is_inside = [ip_address(each) in subnet for each in allocate_until_failure(host)]
    assert is_inside == [False] * 22 + [True] * 7


def test_kill_during_allocation_neither_loses_nor_duplicates_addresses(site):
    host, assigned = site.host(1, *AUTO), {}
    numbers = itertools.count()
    for after_s in (0.05, 0.083, 0.121, 0.17):
        threading.Timer(after_s, host.process.kill).start()
        with contextlib.suppress(ApiError):
            for number in numbers:
                response = host.call_api("POST", "ipam/allocate", id=f"{number}")
                assert assigned.setdefault(response["address"], response["id"]) == response["id"]
        host.kill()
        host.start()
        assert assigned.items() <= host.get_allocations().items()
    assert assigned


def test_full_disk_rejects_new_containers_and_keeps_existing_ones(site):
    disk = site.directory / "1" / "state"
    disk.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256k,mode=700", "tmpfs", disk], check=True)
    site.callback(subprocess.run, ["umount", disk], check=True)
    host = site.host(1, *AUTO)
    assert "the state may not last" in host.log_text()
    web, first = host.attach(site.box()), host.call_api("POST", "ipam/allocate", id="first")
    with contextlib.suppress(OSError):
        (disk / "others").write_bytes(bytes(2**20))
    allocate_until_failure(host, code="not_kept")
    db = site.box()
    assert "No space left" in get_error_line(host.run_cli("attach", db.pid), 1)
    assert host.trouble("disk")
    assert host.call_api("POST", "ipam/allocate", id="first") == first
    assert host.attach(web).reaches(host.address())
    (disk / "others").unlink()
    assert host.attach(db).reaches(web.address)
