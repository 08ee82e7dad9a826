"""Unguarded containers that use another endpoint's address, and addresses that fail over."""

import time
from ipaddress import ip_address

import pytest

from meshnet.client import Client
from meshnet.containers.veth import open_veth
from meshnet.core.switch.announce import build_announcement
from meshnet.core.switch.conflict_detector import DECISIVE_ROUNDS, PROBE_INTERVAL_S
from meshnet.linux.netns import get_netns_path
from netns.fixtures import tools
from netns.fixtures.attaching import Site
from netns.fixtures.policies import post_policy
from netns.fixtures.tools import mac_address, raw_socket, wait_until
from support.matrix import deep_only

PATHS = {"user space": (), "fast path": ("--fastpath", "vxlan", "--trusted-subnets", "0.0.0.0/0")}
FLOATING = ("10.47.0.100", "fd99::100")
SHARED = ("10.47.0.200", "fd99::200")
SHARED_ON_ONE_HOST = "10.47.0.201"


@pytest.fixture(scope="module", params=PATHS)
def hosts(request, tmp_path_factory):
    """Run two nodes with the capabilities of the systemd unit, so they cannot enter containers."""
    limit = ("setpriv", "--bounding-set=-all,+net_admin,+net_raw,+net_bind_service")
    path = "fastpath" if PATHS[request.param] else "direct"
    with Site(tmp_path_factory.mktemp("site"), 2) as site:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(tools, "NODE", (*limit, *tools.NODE))
            one, other = site.pair(*PATHS[request.param])
        one.address(), other.address()
        post_policy(one, "guards = false")
        wait_until(lambda: [row["path"] for row in one.report()["connections"]] == [path], 30, path)
        yield site, one, other


def announce(box, *addresses):
    """Send a gratuitous ARP or an unsolicited neighbour advertisement for each address."""
    mac = mac_address(box, "ethmesh")
    with raw_socket(box, "ethmesh") as raw:
        for address in addresses:
            raw.send(build_announcement(ip_address(address), mac, router=False))


def add(box, *addresses):
    box.ip(*(f"addr add {each} dev ethmesh{' nodad' * (':' in each)}" for each in addresses))


def remove(box, *addresses):
    box.ip(*(f"addr del {each}/{128 if ':' in each else 32} dev ethmesh" for each in addresses))


def is_reported(host, id_, *words):
    """Return True if the text of one trouble with this id contains all of the words."""
    return any(all(word in row["text"] for word in words) for row in host.list_troubles(id_))


@deep_only(cases=["user space"])
def test_misused_addresses_are_reported_until_they_are_released(hosts):
    site, one, other = hosts
    names = ("web", "silent", "forger", "clone", "twin")
    web, silent, forger, clone, twin = (one.attach(site.box(), names=[name]) for name in names)
    db, copy = (other.attach(site.box(), names=[name]) for name in ("db", "copy"))
    taken = (web.address, one.address(), db.addresses[1].partition("/")[0])
    add(silent, *taken)
    original, mac = mac_address(twin, "ethmesh").hex(":"), mac_address(clone, "ethmesh").hex(":")
    twin.ip(f"link set ethmesh address {mac}")
    web_mac = mac_address(web, "ethmesh").hex(":")
    copy.ip(f"link set ethmesh address {web_mac}")

    def is_forger_reported():
        announce(forger, db.address)
        # The shared MAC address flaps between the hosts, as it would in a loop.
        announce(web, web.address)
        announce(copy, copy.address)
        has_flapped = "loop suspected" in one.log_text() + other.log_text()
        return is_reported(one, "address-spoofed", "forger", db.address, "db") and has_flapped

    wait_until(is_forger_reported, 30, "the container that only claims an address")
    wait_until(lambda: is_reported(one, "address-spoofed", "silent", *taken), 30, "the addresses")
    assert len(one.list_troubles("address-spoofed")) == 2
    for host in (one, other):
        wait_until(lambda: len(host.list_troubles("mac-conflict")) == 2, 30, "two duplicates")  # noqa: B023
        assert is_reported(host, "mac-conflict", mac, "clone", "twin")
        assert is_reported(host, "mac-conflict", web_mac, "web", "copy")
        assert host.get_endpoints()[twin.address]["mac"] == mac
        assert not host.list_troubles("loop")

    remove(silent, *taken)
    twin.ip(f"link set ethmesh address {original}")
    copy.ip("link set ethmesh address 02:11:22:33:44:55")
    one.run_cli("detach", forger.pid)
    for host in (one, other):
        wait_until(lambda: not host.troubles(), 30, "the troubles to end")  # noqa: B023
    assert one.get_endpoints()[copy.address]["mac"] == "02:11:22:33:44:55"
    assert web.reaches(copy.address)


@deep_only(cases=["fast path"])
def test_failovers_and_arp_flux_are_not_reported_but_a_concurrent_conflict_is(hosts):
    site, one, other = hosts
    active, standby = one.attach(site.box()), other.attach(site.box())
    rivals = one.attach(site.box()), other.attach(site.box())
    assert active.reaches(standby.address)
    # Linux uses and answers for all of its IPv4 addresses on each interface (ARP flux).
    multihomed = one.attach(site.box())
    params = {"id": "second", "target": "", "kind": "process"}
    with open_veth(
        get_netns_path(multihomed.pid), one.call_api("GET", "attach"), "vethmsecond", "eth1"
    ) as veth:
        second = veth.connect(Client(one.api), params)["addresses"][0].partition("/")[0]
    for box in rivals:
        add(box, *SHARED)
        announce(box, *SHARED)
    for box in (rivals[0], multihomed):
        add(box, SHARED_ON_ONE_HOST)
        announce(box, SHARED_ON_ONE_HOST)
    add(active, *FLOATING)
    announce(active, *FLOATING)
    deadline = time.monotonic() + (DECISIVE_ROUNDS + 2) * PROBE_INTERVAL_S
    while time.monotonic() < deadline:
        remove(active, *FLOATING)
        active, standby = standby, active
        add(active, *FLOATING)
        announce(active, *FLOATING)
        announce(multihomed, second)
        time.sleep(0.3)
    assert not one.list_troubles("address-spoofed")
    for host in (one, other):
        wait_until(lambda: len(host.list_troubles("address-conflict")) >= 3, 30, "the conflicts")  # noqa: B023
        reported = {row["about"].split()[0] for row in host.list_troubles("address-conflict")}
        assert reported == {*SHARED, SHARED_ON_ONE_HOST}
    remove(rivals[0], *SHARED, SHARED_ON_ONE_HOST)
    for host in (one, other):
        wait_until(lambda: not host.troubles(), 30, "the troubles to end")  # noqa: B023
        assert not any(address in host.log_text() for address in (*FLOATING, second))
