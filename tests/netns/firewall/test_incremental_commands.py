"""Commands that are encoded for netlink give the same kernel state as a run of `nft`."""

import contextlib
from itertools import product

import pytest

from meshnet.cli.lab.hosts import Namespace
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.commands import UnsupportedCommandError, pack_commands
from meshnet.linux.firewall.incremental.model import SetType, TableModel
from meshnet.linux.firewall.nftables import TableId
from netns.fixtures.tools import in_namespace

TABLE = TableId("inet", "t")
NETWORKS = {
    "ip": ("0.0.0.0/0", "10.0.0.0/8", "10.32.0.0/12", "10.1.2.0/31", "10.1.2.3/32"),
    "ip6": ("::/0", "fd00::/8", "fd00:0:0:8::/61", "fd00::/64", "fd00::1/128"),
}
PORTS = ("sctp", "tcp th dport 80", "udp th dport 0-1023", "tcp th dport 65000-65535")
PORTS += ("udp th dport { 0, 53, 443, 65535 }", "tcp th sport 80-90", "tcp th sport { 1, 3 }")
TYPES = {"typeof": "type", "ip daddr": "ipv4_addr", "ip6 daddr": "ipv6_addr"}
TYPES |= {"meta l4proto": "inet_proto", "th dport": "inet_service"}


def iter_rules():
    yield from ("accept", "drop", "jump empty", "goto empty")
    for ip, field in product(NETWORKS, ("saddr", "daddr")):
        address, named_port = f"{ip} {field}", f"{ip} daddr . meta l4proto . th dport @{ip}_ports"
        values = (*NETWORKS[ip], f"@{ip}_peers")
        peers = ("", *(f"{address} {value}" for value in values))
        peers += tuple(f"{address} {values[1]} {address} != {value}" for value in values)
        peers += tuple(f"{address} {value} ip dscp != 7" for value in values if ip == "ip")
        reverse = f"{ip} saddr . meta l4proto . th sport @{ip}_ports"
        ports = ("", named_port, reverse, *(f"meta l4proto {each}" for each in PORTS))
        yield from (f"{peer} {port} accept" for peer, port in product(peers, ports))


def list_batches():
    """Return the commands that fill a table, and those that then change it."""
    table = TableModel(TABLE, {})
    for ip, address in (("ip", "ipv4_addr"), ("ip6", "ipv6_addr")):
        table.add_set(f"{ip}_peers", SetType((address,)))
        table.add_set(f"{ip}_ports", SetType((address, "inet_proto", "inet_service")))
    table.add_set("removed", SetType(("ipv4_addr",)))
    table.put_chain("empty", [])
    table.put_chain("matches", iter_rules())
    table.put_chain("changed", ["jump removed"])
    table.put_chain("removed", ["ip saddr @removed meta l4proto tcp th dport { 1, 2 } accept"])
    first = table.take_changes()
    table.put_chain("changed", ["drop"])
    table.remove_chain("removed")
    table.remove_set("removed")
    second = table.take_changes()
    return first.created, [*second.before, *second.after]


def read_listings(apply):
    """Return the table after each batch, with its rules both as text and as expressions."""
    with contextlib.closing(Namespace()) as namespace:
        namespace.nft("add table inet t\n")
        listings = []
        for batch in list_batches():
            in_namespace(namespace, lambda batch=batch: apply(batch))
            for name, value in (("ip_peers", "10.0.0.1"), ("ip6_ports", "fd00::1 . 6 . 80")):
                namespace.nft(f"add element inet t {name} {{ {value} }}\n")
            listings += namespace.run("nft", "--debug=netlink", "list ruleset").stdout.splitlines()
        # Only nft records the expressions from which it has derived a set's types.
        return [_replace_typeof(line) for line in listings]


def _replace_typeof(line):
    if line.strip().startswith("typeof "):
        for expression, type_ in TYPES.items():
            line = line.replace(expression, type_)
    return line


def test_encoded_commands_have_the_same_effect_as_nft():
    expected = read_listings(lambda batch: nftables.load("\n".join(batch) + "\n"))
    assert any("bitwise" in line for line in expected)
    assert read_listings(lambda batch: nftables.run_transaction(pack_commands(batch))) == expected


@pytest.mark.parametrize(
    "command",
    [
        "add chain bridge t c",
        "add rule inet t c ip saddr @peers",
        "add rule inet t c ip saddr @peers counter accept",
        "add rule inet t c ip saddr != { 10.0.0.0/8, 11.0.0.0/9 } accept",
        "add rule inet t c ip saddr . ip daddr @pairs accept",
        "add rule inet t c ip saddr @peers ip6 daddr @others accept",
        "add rule inet t c ip saddr fd00::/8 accept",
        "add rule inet t c meta l4proto tcp th dport { 80, 90-99 } accept",
        "add rule inet t c meta l4proto tcp th dport != 80 accept",
        "table inet t { set s { typeof iifname; }; }",
        "table inet t { map m { typeof ip daddr : verdict; }; }",
    ],
)
def test_any_other_command_is_left_to_nft(command):
    with pytest.raises(UnsupportedCommandError):
        pack_commands([command])
