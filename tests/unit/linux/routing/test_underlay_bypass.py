"""Tests for routing to peers whose underlay addresses an overlay route covers."""

import errno
import ipaddress
import socket

import pytest

from meshnet.linux.netlink import pack_attr, pack_u32, parse_attrs
from meshnet.linux.routing.routes import (
    LOCAL,
    MAIN,
    PROTO_MESHNET,
    RTN_BLACKHOLE,
    RTN_THROW,
    RTN_UNICAST,
    RTN_UNREACHABLE,
    Route,
    build_replace_request,
    parse_route,
)
from meshnet.linux.routing.rules import TABLE, Rule, choose_rule_priority
from meshnet.linux.routing.underlay_bypass import (
    UnderlayBypass,
    compute_bypass_routes,
    find_replaced_routes,
    partition_routes,
    recover_default_routes,
)

ETH0, MESH0, BR0 = 1, 2, 3
GATEWAY = 5


def route(
    to: str, device: int = ETH0, *, via: str = "", metric: int = 0, table: int = MAIN
) -> Route:
    next_hop = ((GATEWAY, ipaddress.ip_address(via).packed),) if via else ()
    network = ipaddress.ip_network(to)
    return Route(network, RTN_UNICAST, table, (device,), metric, next_hop)


def lookup(host: str, table: list[Route]) -> Route | None:
    """Look up a host by longest prefix match, as the kernel does."""
    address = ipaddress.ip_address(host)
    found = [each for each in table if address in each.network]
    return max(found, key=lambda each: each.network.prefixlen, default=None)


LAN, DEFAULT = route("10.33.0.0/24"), route("0.0.0.0/0", via="10.33.0.1")
OVERLAY = route("10.32.0.0/12", MESH0)


def test_peers_within_the_overlay_prefix_use_the_underlay_route() -> None:
    table = compute_bypass_routes([OVERLAY], [DEFAULT, LAN])
    far, near = lookup("10.34.0.2", table), lookup("10.33.0.7", table)
    assert far is not None
    assert (far.network, far.next_hop, far.devices) == (OVERLAY.network, DEFAULT.next_hop, (ETH0,))
    assert near is not None
    assert near.kind == RTN_THROW  # The main table has a more specific route.
    assert lookup("192.0.2.1", table) is None  # Other destinations are unaffected.


def test_overlay_prefix_may_equal_the_host_subnet() -> None:
    lan, overlay = route("192.168.1.0/24"), route("192.168.1.0/24", MESH0)
    [entry] = compute_bypass_routes([overlay], [lan, DEFAULT])
    assert (entry.devices, entry.next_hop) == ((ETH0,), ())


def test_default_route_via_a_peer_is_bypassed_by_the_previous_one() -> None:
    via_peer = route("0.0.0.0/0", MESH0, via="10.32.0.3")
    former = route("0.0.0.0/0", via="10.33.0.1", metric=100)
    table = compute_bypass_routes([via_peer, OVERLAY], [former, LAN])
    for host in ("203.0.113.1", "10.34.0.2"):
        entry = lookup(host, table)
        assert entry is not None
        assert entry.next_hop == former.next_hop


def test_network_routed_only_via_a_peer_is_unreachable_for_the_node() -> None:
    table = compute_bypass_routes([route("192.168.1.0/24", MESH0, via="10.32.0.1"), OVERLAY], [LAN])
    entry = lookup("192.168.1.10", table)
    assert entry is not None
    assert entry.kind == RTN_UNREACHABLE


def test_overlay_route_inside_an_underlay_subnet_is_bypassed() -> None:
    inner = route("10.33.0.128/25", MESH0, via="10.32.0.3")
    table = compute_bypass_routes([OVERLAY, inner], [LAN, DEFAULT])
    entry = lookup("10.33.0.200", table)
    assert entry is not None
    assert (entry.kind, entry.next_hop) == (RTN_UNICAST, LAN.next_hop)


def test_no_bypass_without_overlap_between_overlay_and_underlay() -> None:
    assert (
        compute_bypass_routes([OVERLAY, route("fd32::/64", MESH0)], [route("192.0.2.0/24")]) == []
    )
    assert compute_bypass_routes([], [DEFAULT, LAN]) == []


def test_blackhole_route_is_preserved() -> None:
    blackhole = Route(ipaddress.ip_network("10.0.0.0/8"), RTN_BLACKHOLE)
    [entry] = compute_bypass_routes([OVERLAY], [blackhole, DEFAULT])
    assert (entry.kind, entry.devices) == (RTN_BLACKHOLE, ())


def test_replaced_default_route_is_remembered() -> None:
    via_peer = route("0.0.0.0/0", MESH0, via="10.32.0.3")
    assert find_replaced_routes([via_peer], [LAN], [DEFAULT, LAN]) == [DEFAULT]
    assert find_replaced_routes([via_peer], [LAN, DEFAULT], [DEFAULT, LAN]) == []
    assert find_replaced_routes([], [LAN], [DEFAULT, LAN]) == []


def test_route_whose_device_joins_the_overlay_is_not_replaced() -> None:
    bridge_route = route("10.32.0.0/12", BR0)  # Underlay until the TAP device is re-attached.
    assert find_replaced_routes([bridge_route], [LAN], [bridge_route, LAN]) == []


def test_restarted_node_recovers_the_replaced_default_route() -> None:
    via_peer = route("0.0.0.0/0", BR0, via="10.32.0.3")
    table = compute_bypass_routes([via_peer, OVERLAY], [DEFAULT, LAN])
    found = [via_peer, LAN, *table, route("::/0", BR0, table=100)]
    [former] = find_replaced_routes([via_peer, OVERLAY], [LAN], recover_default_routes(found))
    assert (former.network, former.next_hop) == (DEFAULT.network, DEFAULT.next_hop)


def test_routes_are_classified_as_underlay_or_overlay() -> None:
    own = [OVERLAY.network]
    policy, ours = route("10.9.0.0/16", MESH0, table=100), route("10.32.0.0/12", table=TABLE)
    shared, home = route("10.32.0.0/12", BR0), route("192.168.1.0/24", BR0)
    vpn = route("0.0.0.0/0", table=51820)
    found = [LAN, policy, ours, shared, home, vpn]
    under, over = partition_routes(found, {MESH0}, {BR0}, own)
    assert under == [LAN, home]
    assert over == [policy, shared]


@pytest.mark.parametrize(
    ("others", "priority"),
    [
        ([], 32765),
        # `ip rule add` inserts a rule before the first one.
        ([Rule(32764, False, False), Rule(32763, False, False)], 32762),
        ([Rule(1000, False, True)], 32765),
        ([Rule(1, False, False)], 0),
    ],
)
def test_bypass_rule_precedes_rules_that_may_select_the_overlay(
    others: list[Rule], priority: int
) -> None:
    found = [Rule(0, False, True), *others, Rule(32766, False, False), Rule(32767, False, False)]
    assert choose_rule_priority(found) == priority
    assert choose_rule_priority([*found, Rule(32765, True, False)]) == priority
    # An existing rule keeps its priority while that is early enough.
    if priority > 7:
        assert choose_rule_priority([*found, Rule(7, True, False)]) == 7


def message(
    kind: int = RTN_UNICAST,
    table: int = MAIN,
    to: str = "10.0.0.0",
    prefix: int = 8,
    extra: bytes = b"",
) -> bytes:
    head = bytes((socket.AF_INET, prefix, 0, 0, table, 3, 0, kind)) + bytes(4)
    return head + pack_attr(1, ipaddress.ip_address(to).packed) + extra


def test_route_survives_parsing_and_encoding() -> None:
    next_hop = pack_attr(4, pack_u32(ETH0)) + pack_attr(GATEWAY, bytes((10, 0, 0, 1)))
    read = parse_route(
        message(extra=pack_attr(15, pack_u32(TABLE)) + next_hop + pack_attr(6, pack_u32(100)))
    )
    assert (str(read.network), read.devices, read.priority) == ("10.0.0.0/8", (ETH0,), 100)
    assert read.table == TABLE
    _, _, body = build_replace_request(read)
    again = parse_route(body)
    assert (again.next_hop, again.table, again.network) == (read.next_hop, read.table, read.network)


def test_multipath_route_keeps_every_next_hop() -> None:
    hops = b"".join(
        (8 + len(gateway)).to_bytes(2, "little") + bytes((16, 0)) + pack_u32(device) + gateway
        for device, gateway in ((ETH0, pack_attr(GATEWAY, bytes(4))), (MESH0, b""))
    )
    read = parse_route(message(extra=pack_attr(9, hops)))
    assert read.devices == (ETH0, MESH0)
    # The kernel's link-down flag must not be sent back to it.
    assert dict(read.next_hop)[9][2] == 0
    _, _, body = build_replace_request(read)
    on_link = 4
    assert dict(parse_attrs(body[12:]))[9][2] == on_link


def test_nexthop_object_id_is_preserved() -> None:
    read = parse_route(message(extra=pack_attr(30, pack_u32(7))))
    [entry] = compute_bypass_routes([OVERLAY], [read])
    _, _, body = build_replace_request(entry)
    assert dict(parse_attrs(body[12:]))[30] == pack_u32(7)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        message(kind=2),
        message(table=LOCAL),
        message(to="169.254.0.0", prefix=16),
        message(to="224.0.0.0"),
    ],
)
def test_routes_that_cannot_lead_to_a_peer_are_ignored(body: bytes) -> None:
    assert parse_route(body) is None


def record_requests(monkeypatch: pytest.MonkeyPatch, error: int = 0) -> list[Route]:
    """Record the routes that are added or deleted, in order; the fake kernel returns ``error``."""
    routes: list[Route] = []

    def fake_request_batch(requests: list[tuple[int, int, bytes]]) -> dict[int, int]:
        routes.extend(filter(None, (parse_route(body) for _, _, body in requests)))
        return {0: error} if error else {}

    monkeypatch.setattr("meshnet.linux.routing.route_sync.request_batch", fake_request_batch)
    monkeypatch.setattr(
        "meshnet.linux.routing.underlay_bypass.reconcile_rule", lambda *_, **__: None
    )
    return routes


def test_node_keeps_other_nodes_routes_and_removes_those_of_dead_nodes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ours, other, dead = 7, 8, 9
    found = [
        Route(ipaddress.ip_network(to), RTN_UNICAST, TABLE, (ETH0,), tap, (), 0, PROTO_MESHNET)
        for to, tap in (("10.0.0.0/16", ours), ("10.1.0.0/16", other), ("10.2.0.0/16", dead))
    ]
    changed = record_requests(monkeypatch)
    UnderlayBypass().reconcile([LAN], found, ours, {ours, other})
    assert [(str(route.network), route.priority) for route in changed] == [
        *(("10.0.0.0/16", ours), ("10.2.0.0/16", dead)),
        ("10.33.0.0/24", ours),
    ]


def test_missing_permission_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    record_requests(monkeypatch, errno.EPERM)
    bypass = UnderlayBypass()
    bypass.reconcile([LAN], [], MESH0, {MESH0})
    assert "CAP_NET_ADMIN" in bypass.error
    bypass.reconcile([], [], MESH0, {MESH0})
    assert bypass.error == ""
