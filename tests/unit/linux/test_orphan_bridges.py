"""Tests for deciding from a host's device list which orphaned bridges to keep or delete."""

import ipaddress

import pytest

from meshnet.ids import Interface, PeerName
from meshnet.linux.addresses import HostAddress
from meshnet.linux.bridge import build_alias, find_node_tap, list_foreign_ports
from meshnet.linux.links import Link
from meshnet.linux.orphan_bridges import (
    OrphanBridge,
    StartingNode,
    find_device_owners,
    find_unused_bridges,
    plan_cleanup,
)

US, PREVIOUS = PeerName(bytes(16)), PeerName(b"\1" * 16)
BRIDGE = 7


def link(
    index: int, name: str, kind: str, *, owner: PeerName | None = None, master: int = 0
) -> Link:
    alias = "" if owner is None else build_alias(owner)
    return Link(index, name, kind, bytes(6), 1376, master, alias, True, False)


def bridge(owner: PeerName | None = US, name: str = "br0") -> Link:
    return link(BRIDGE, name, "bridge", owner=owner)


CONTAINER = link(20, "veth1", "veth", master=BRIDGE)
NIC = link(21, "eth1", "", master=BRIDGE)
TAP = link(22, "mesh0", "tun", owner=PREVIOUS, master=BRIDGE)
TUNNEL = link(23, "mesh0-vx4", "vxlan", owner=US, master=BRIDGE)
ELSEWHERE = link(24, "veth2", "veth", master=99)
VIRTUAL_MACHINE = link(25, "vnet0", "tun", master=BRIDGE)


def interface(text: str) -> Interface:
    return ipaddress.ip_interface(text)


def build_addresses(*texts: str, ours: bool = True) -> list[HostAddress]:
    found = (interface(text) for text in texts)
    return [HostAddress("br0", each.ip, each.network.prefixlen, ours) for each in found]


SAME = StartingNode("br0", (interface("10.32.0.1/24"),))
OTHER = StartingNode("br1", (interface("10.32.0.1/24"),))
OTHER_SUBNET = StartingNode(None, (interface("10.99.0.1/24"), interface("fd99::1/64")))
KEEP, STRIP_ADDRESSES, DELETE = "keep", "take", "go"
RESET = None


def summarise(plan: list[OrphanBridge]) -> str | None:
    """Summarise a cleanup plan as one action; None means that the bridge is untouched."""
    if not plan:
        return None
    return DELETE if plan[0].should_delete else STRIP_ADDRESSES if plan[0].stale_addresses else KEEP


@pytest.mark.parametrize(
    ("owner", "ports", "start", "action"),
    [
        # This peer's bridge: adopted by the next start, or else deleted unless it is in use.
        (US, [], SAME, None),
        (US, [CONTAINER], SAME, None),
        (US, [], OTHER, DELETE),
        (US, [], OTHER_SUBNET, DELETE),
        (US, [TUNNEL, ELSEWHERE], OTHER_SUBNET, DELETE),
        (US, [CONTAINER], OTHER, STRIP_ADDRESSES),
        (US, [CONTAINER], OTHER_SUBNET, KEEP),
        (US, [NIC], OTHER_SUBNET, KEEP),
        (US, [VIRTUAL_MACHINE], OTHER_SUBNET, KEEP),
        (US, [], RESET, DELETE),
        (US, [CONTAINER], RESET, DELETE),
        # Another peer's: if it has this node's addresses, it dates from before a state loss.
        (PREVIOUS, [], SAME, None),
        (PREVIOUS, [], OTHER, DELETE),
        (PREVIOUS, [CONTAINER], OTHER, STRIP_ADDRESSES),
        (PREVIOUS, [], OTHER_SUBNET, None),
        (PREVIOUS, [CONTAINER], OTHER_SUBNET, KEEP),
        (PREVIOUS, [CONTAINER], RESET, None),
        # With the TAP device of a running node.
        (US, [TAP], RESET, None),
        (PREVIOUS, [TAP], OTHER, None),
        (None, [TAP], OTHER, None),
        # An external bridge: only its addresses are affected.
        (None, [CONTAINER], SAME, None),
        (None, [CONTAINER], OTHER, STRIP_ADDRESSES),
        (None, [CONTAINER], OTHER_SUBNET, KEEP),
        (None, [], OTHER_SUBNET, STRIP_ADDRESSES),
        (None, [CONTAINER], RESET, STRIP_ADDRESSES),
    ],
)
def test_cleanup_action_for_a_bridge_without_a_node(
    owner: PeerName | None, ports: list[Link], start: StartingNode | None, action: str | None
) -> None:
    links = [bridge(owner), *ports]
    assert summarise(plan_cleanup(links, build_addresses("10.32.0.7/16"), {US}, start)) == action


def test_bridge_in_use_loses_only_addresses_in_the_node_subnets() -> None:
    addresses = build_addresses("10.32.0.1/12", "10.99.0.1/24", "fd32::1/64")
    addresses += build_addresses("10.32.0.8/24", ours=False)
    start = StartingNode("br1", (interface("10.32.7.1/24"), interface("fd32::2/64")))
    [orphan] = plan_cleanup([bridge(), CONTAINER], addresses, {US}, start)
    assert orphan.stale_addresses == {interface("10.32.0.1/12"), interface("fd32::1/64")}
    assert orphan.users == ("veth1",)


def test_bridge_without_node_state_is_untouched() -> None:
    theirs = build_addresses("10.32.0.8/24", ours=False)
    for start in (SAME, OTHER, OTHER_SUBNET, RESET):
        assert plan_cleanup([bridge(None), CONTAINER], theirs, {US}, start) == []


def test_every_port_that_no_node_created_counts_as_a_user() -> None:
    links = [bridge(), CONTAINER, NIC, TAP, TUNNEL, ELSEWHERE, VIRTUAL_MACHINE]
    assert list_foreign_ports(links[0], links) == ["veth1", "eth1", "vnet0"]
    assert find_node_tap(links[0], links) == TAP
    links.remove(TAP)
    assert find_node_tap(links[0], links) is None


def test_bridge_of_a_running_node_is_not_reported_as_unused() -> None:
    assert find_unused_bridges([bridge(PREVIOUS), CONTAINER, TUNNEL]) == ["br0"]
    assert find_unused_bridges([bridge(PREVIOUS), CONTAINER, TAP]) == []
    assert find_unused_bridges([bridge(None), CONTAINER]) == []


def test_owners_of_auxiliary_devices_and_bridge_ports_are_found() -> None:
    third = PeerName(b"\3" * 16)
    links = [
        bridge(third),
        link(30, "mesh0-vx4", "vxlan", owner=PREVIOUS),
        link(31, "old-vx4", "vxlan", owner=US, master=BRIDGE),
        link(32, "mesh7-vx4", "vxlan", owner=third),
        CONTAINER,
    ]
    assert find_device_owners(links, ["mesh0-vx4"], "br0") == {PREVIOUS, US}
    assert find_device_owners(links, [], None) == set()
