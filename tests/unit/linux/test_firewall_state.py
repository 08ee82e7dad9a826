"""The difference between firewall states, and the conntrack entries that it invalidates."""

from ipaddress import ip_address, ip_network

import pytest

from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.conntrack import Direction, Flow
from meshnet.linux.firewall.host_firewall import list_own_kinds
from meshnet.linux.firewall.incremental.model import TableModel
from meshnet.linux.firewall.isolation_rules import NAT
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.port_mappings import PortMapping, pack_mapping
from meshnet.linux.firewall.stale_flows import NatState, StaleFlows
from meshnet.linux.firewall.tables import (
    Set,
    Table,
    build_table_id,
    is_quotable,
    merge_tables,
    parse_table_interface,
)

TCP, UDP = 6, 17
HOST, SECOND, CLIENT, OLD, NEW = "192.0.2.1", "192.0.2.2", "198.51.100.9", "10.32.0.7", "10.32.0.8"
TABLE = TableId("ip", "ours")


def pack(address):
    return ip_address(address).packed


def build_state(target=None, host_address=""):
    """Return a state with two running containers, of which ``target`` has port 8080."""
    published = {}
    for protocol in ("tcp", "udp") if target else ():
        mapping = PortMapping(protocol, host_address, 8080, 80)
        published.update(pack_mapping(mapping, ip_address(target)))
    addresses = frozenset(map(pack, (OLD, NEW)))
    return NatState(addresses, addresses, published)


def build_flow(protocol, source, dialled, server, *, seen_as=None):
    original = Direction(pack(source), 5000, pack(dialled[0]), dialled[1])
    reply = Direction(pack(server[0]), server[1], pack(seen_as or source), 5000)
    return Flow(protocol, original, reply, has_reply=True)


def is_stale(flow, before, after, *, is_rewritten=False):
    local, overlay = {pack(HOST), pack(SECOND)}, [ip_network("10.32.0.0/12")]
    return StaleFlows(before, after, local, overlay, is_rewritten=is_rewritten)(flow)


@pytest.mark.parametrize(
    ("protocol", "dialled", "server", "after", "expected"),
    [
        (UDP, (HOST, 8080), (OLD, 80), build_state(NEW), True),
        (UDP, (HOST, 8080), (OLD, 80), build_state(), True),
        (UDP, (HOST, 8080), (HOST, 8080), build_state(NEW), True),
        (UDP, (HOST, 8080), (NEW, 80), build_state(NEW), False),
        (UDP, (HOST, 8080), (OLD, 80), build_state(OLD, HOST), False),
        (UDP, (SECOND, 8080), (OLD, 80), build_state(OLD, HOST), True),
        (TCP, (HOST, 8080), (OLD, 80), build_state(NEW), False),
        # Another program's mapping, and a flow that only passes through the host.
        (UDP, (HOST, 9090), (OLD, 80), build_state(NEW), False),
        (UDP, ("203.0.113.1", 8080), ("203.0.113.1", 8080), build_state(NEW), False),
    ],
)
def test_only_flows_with_an_outdated_target_are_stale(protocol, dialled, server, after, expected):
    flow = build_flow(protocol, CLIENT, dialled, server)
    assert is_stale(flow, build_state(OLD), after) == expected


def test_an_ipv6_flow_with_an_outdated_target_is_stale():
    host, old, new = "2001:db8::1", "fd00::7", "fd00::8"
    flow = build_flow(UDP, "2001:db8:1::9", (host, 8080), (old, 80))
    for after, expected in ((build_state(new), True), (build_state(old, host), False)):
        stale = StaleFlows(build_state(old), after, {pack(host)}, [], is_rewritten=False)
        assert stale(flow) == expected


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [("", "::", True), ("::", "fd00::1", True), ("::", "0.0.0.0", False), ("::", HOST, False)],
)
def test_a_wildcard_address_conflicts_only_within_its_ip_version(first, second, expected):
    one, other = (PortMapping("tcp", each, 8080, 80) for each in (first, second))
    assert one.conflicts_with(other) == other.conflicts_with(one) == expected


def test_restart_deletes_only_flows_that_lack_their_translation():
    state, server = build_state(OLD), (CLIENT, 53)
    for flow, expected in (
        (build_flow(UDP, OLD, server, server, seen_as=HOST), False),
        (build_flow(UDP, OLD, (NEW, 53), (NEW, 53)), False),
        (build_flow(UDP, OLD, (HOST, 53), (HOST, 53)), False),
        (build_flow(UDP, CLIENT, (HOST, 8080), (OLD, 80)), False),
        (build_flow(UDP, OLD, server, server), True),
        (build_flow(UDP, CLIENT, (HOST, 8080), (HOST, 8080)), True),
    ):
        assert is_stale(flow, None, state, is_rewritten=True) == expected, flow


def test_changed_map_data_is_removed_and_added_again():
    def build_table(elements):
        return Table(TABLE, "", (Set("map", ("ipv4_addr",), elements, ("ipv4_addr",)),))

    def list_changes(elements):
        model.assign(build_table(elements))
        return model.take_changes().elements

    model, after = TableModel(TABLE, {}), {b"kept": b"1", b"edit": b"4", b"more": b"5"}
    list_changes({b"kept": b"1", b"gone": b"2", b"edit": b"3"})
    [change] = list_changes(after)
    assert sorted(change.remove) == [b"edit", b"gone"]
    assert change.add == {b"edit": b"4", b"more": b"5"}
    assert list_changes(after) == []


def test_parts_of_a_table_share_sets_of_the_same_name():
    parts = [Table(TABLE, name, (Set("set", ("ifname",), {name.encode(): b""}),)) for name in "ab"]
    [table] = merge_tables(parts).values()
    assert (table.chains, [set(each.elements) for each in table.sets]) == ("ab", [{b"a", b"b"}])


def test_parts_of_a_table_share_a_base_chain_of_the_same_name():
    chain = "chain {} {{\n  type filter hook forward priority filter;\n  {}\n}}\n"
    rules = ("shared", "accept"), ("shared", "drop"), ("other", "counter")
    [table] = merge_tables(Table(TABLE, chain.format(*each)) for each in rules).values()
    assert table.chains.count(" hook ") == 2
    assert table.chains.index("accept") < table.chains.index("drop")


def test_only_tables_of_an_interface_are_attributed_to_one():
    assert parse_table_interface(build_table_id("ip", "out", "br-a.1")) == "br_a_1"
    for name in ("filter", "meshnet_abcdefab", "meshnet_abcdefab-icmp", "my_meshnet_out_br0"):
        assert parse_table_interface(TableId("ip", name)) == ""


@pytest.mark.parametrize("name", ['a"b', "br*", "a\\", ""])
def test_names_that_nft_would_interpret_stay_out_of_rules(name):
    assert not is_quotable(name)


def test_a_restarted_node_finds_its_rules_on_a_host_with_only_ipv6(monkeypatch):
    monkeypatch.setattr(nftables, "list_tables", lambda: [TableId("ip6", "meshnet_out_br0")])
    assert list_own_kinds("br0") == {NAT}
