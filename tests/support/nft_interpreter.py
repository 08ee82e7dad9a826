"""Evaluates the policy tables' nftables rules on a packet, without root.

A packet is a dictionary from nftables expressions, such as ``ip saddr``, to values. A rule that
loads an absent expression does not match. Unknown syntax fails the test. Conntrack and routing are
inputs here, so only the tier `netns` shows how the kernel really presents a packet.
"""

import contextlib
import re
from functools import cache
from ipaddress import ip_address, ip_network

from meshnet.linux.firewall.incremental.model import TableModel
from meshnet.linux.firewall.tables import format_fields

_FIELD = (
    r"(?:ct original ip6? \w+|fib saddr \. iif oif|fib \w+ \w+|arp saddr \w+|@(?:th|ll),\d+,\d+"
    r"|[io]ifname|iif|(?:ip6?|tcp|udp|th|ct|meta|ether|icmp|icmpv6) \w+)"
)
_KEY = rf"{_FIELD}(?: \. {_FIELD})*"
_VALUE = r"\{[^}]*\}|\S+(?: \| \S+)*"
_STATEMENTS = {
    "verdict": r"(accept|drop|return)$",
    "call": r"(jump|goto) (\w+)$",
    "count": r"counter name (\w+)",
    "update": rf"update @(\w+) {{ ({_KEY})(?: counter)? }}",
    "map mark": rf"meta mark set ({_KEY}) map @(\w+)",
    "set mark": r"meta mark set (\w+)",
    "vmap": rf"({_KEY}) vmap @(\w+)$",
    "match": rf"({_KEY})(?: & ({_VALUE}))?(?: (==|!=|<|>=))? ({_VALUE})",
}
_NUMBERS = {"icmp": 1, "igmp": 2, "tcp": 6, "udp": 17, "icmpv6": 58, "sctp": 132}
_NUMBERS |= {"syn": 2, "rst": 4, "ack": 16, "filter": 0, "srcnat": 100}
# The kernel pads each field of a concatenation to a multiple of 4 bytes. These take more than 4.
_FIELD_BYTES = {"ether_addr": 8, "ifname": 16, "ipv6_addr": 16, "raw128": 16}


@cache
def parse_value(text):
    """Return a number, a MAC address or TCP flags as an int, an IP address, or else a string."""
    text = str(text).strip('"() ')
    if "|" in text:
        return sum(map(parse_value, text.split("|")))
    if re.fullmatch(r"(\w\w:){5}\w\w", text):
        return int(text.replace(":", ""), 16)
    with contextlib.suppress(ValueError):
        return ip_address(text) if set(text) & {".", ":"} else int(text, 0)
    return _NUMBERS.get(text, text)


def build_packet(source, destination, protocol="tcp", port=80, source_port=50000) -> dict:
    """Return the first packet of a connection."""
    ip, family = ("ip6", "ipv6") if ":" in str(source) else ("ip", "ipv4")
    packet = {"ether type": ip, "meta nfproto": family, "meta mark": 0, "ct state": "new"}
    packet |= {f"{ip} saddr": source, f"{ip} daddr": destination, f"{ip} dscp": 0}
    packet |= {"meta l4proto": protocol, f"{ip} protocol": protocol}
    if protocol in ("tcp", "udp", "sctp"):
        for header in ("th", protocol):
            packet |= {f"{header} sport": source_port, f"{header} dport": port}
    return packet | ({"tcp flags": "syn"} if protocol == "tcp" else {})


@cache
def _parse_rule(text):
    for kind, pattern in _STATEMENTS.items():
        if found := re.match(pattern, text):
            return ((kind, *found.groups()), *_parse_rule(text[found.end() :].lstrip()))
    assert not text, f"unknown nftables syntax: {text}"
    return ()


@cache
def _parse_skeleton(text):
    """Return the rules by chain, and the priority, hook and name of each base chain."""
    chains, hooks = {}, []
    for name, body in re.findall(r"^chain (\w+) {\n(.*?)^}", text, re.MULTILINE | re.DOTALL):
        rules = chains[name] = [line.strip() for line in body.splitlines()]
        if found := re.match(r"\s*type filter hook (\w+) priority ([a-z]*)(.*);", body):
            priority = parse_value(found[2] or 0) + int(found[3].replace(" ", "") or 0)
            hooks.append((priority, found[1], name))
            del rules[0]
    return chains, sorted(hooks)


@cache
def _parse_choices(text):
    choices = []
    for each in map(str.strip, text.strip("{}").split(",")):
        if found := re.fullmatch(r"(\d+)-(\d+)", each):
            choices.append(range(int(found[1]), int(found[2]) + 1))
        else:
            choices.append(ip_network(each) if "/" in each else {parse_value(each)})
    return choices


@cache
def _parse_element(types, packed):
    size = 6 if types == ("ether_addr",) else sum(_FIELD_BYTES.get(each, 4) for each in types)
    assert len(packed) == size, (types, packed)
    return tuple(map(parse_value, format_fields(types, packed).split(" . ")))


class Trace:
    """The path of a packet through the base chains that a table has on ``hook``."""

    def __init__(self, table: TableModel, hook: str, packet: dict) -> None:
        self.packet = {field: parse_value(value) for field, value in packet.items()}
        self.counters: list[str] = []
        self.updates: dict[str, tuple] = {}
        """The element that the packet has added to each dynamic set."""
        self._table = table
        chains, hooks = _parse_skeleton(table.skeleton)
        self._chains = chains | table.chains
        self.is_accepted = all(self._run(name) != "drop" for _, own, name in hooks if own == hook)

    @property
    def outcome(self) -> str:
        """The verdict, followed by the names of the incremented counters."""
        return " ".join(["accept" if self.is_accepted else "drop", *self.counters])

    def _run(self, chain):
        verdicts = filter(None, map(self._run_rule, self._chains[chain]))
        return next(verdicts, "return")

    def _run_rule(self, rule):
        for statement in _parse_rule(rule):
            match statement:
                case "verdict", verdict:
                    return verdict
                case "call", how, chain:
                    verdict = self._run(chain)
                    return None if (how, verdict) == ("jump", "return") else verdict
                case "vmap", key, name if chain := self._look_up(key, name):
                    return self._run(chain)
                case "count", name:
                    self.counters.append(name)
                case "update", name, key if None not in self._load(key):
                    self.updates[name] = self._load(key)
                case "map mark", key, name if data := self._look_up(key, name):
                    [self.packet["meta mark"]] = _parse_element(self._table.sets[name].data, data)
                case "set mark", value:
                    self.packet["meta mark"] = parse_value(value)
                case "match", *operands if self._matches(*operands):
                    pass
                case _:
                    break
        return None

    def _load(self, key):
        return tuple(map(self.packet.get, re.findall(_FIELD, key)))

    def _look_up(self, key, name):
        type_, values = self._table.sets[name], self._load(key)
        assert len(type_.key) == len(values), f"{key} is not a key of {name}"
        for packed, value in self._table.list_elements(name).items():
            assert bool(value) == bool(type_.is_verdict_map or type_.data), name
            if _parse_element(type_.key, packed) == values:
                return value
        return None

    def _matches(self, key, mask, operator, expected):
        if None in (values := self._load(key)):
            return False
        if expected.startswith("@"):
            return (self._look_up(key, expected[1:]) is None) == (operator == "!=")
        value = values[0] & parse_value(mask) if mask else values[0]
        if operator in ("<", ">="):
            return (value < parse_value(expected)) == (operator == "<")
        return any(value in each for each in _parse_choices(expected)) != (operator == "!=")
