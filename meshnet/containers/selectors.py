"""Parses and formats the selectors, CIDR blocks and ports in policies, services and commands.

The parsers raise ValueError with the cause and the remedy. Formatting a result and parsing it again
gives an equal result.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from ipaddress import ip_interface
from typing import NamedTuple

from meshnet._util.hostnames import is_loopback_name, is_valid_name
from meshnet.containers.labels import is_publishable
from meshnet.ids import Network

PROTOCOLS = {"tcp": 6, "udp": 17, "sctp": 132}
"""The IP protocol numbers of the protocols that have ports."""
PROTOCOL_NAMES = {number: name for name, number in PROTOCOLS.items()}
MAX_PORT = 65535
# The keys of a workload's attributes.
KIND = "kind"
"""``host`` or ``container``."""
HOST, NAME, NETWORK, PROJECT, SERVICE = "host", "name", "network", "project", "service"
"""The values of the first two are in lower case."""
LABEL_PREFIX = "label:"
"""Precedes the key of a replicated container label, so that no label can pose as another key."""
IS_POD = "pod"
"""``yes`` or ``no``. Only NetworkPolicy selects pods, and only native policies select the rest."""


class PortRange(NamedTuple):
    """The ports from ``first`` to ``last`` inclusive, of one of the `PROTOCOLS`."""

    protocol: str
    first: int = 0
    last: int = MAX_PORT


Terms = tuple[tuple[str, str], ...]
"""A selector, as pairs of an attribute's key and value. It omits the default ``kind=container``."""
RulePeer = Terms | Network | str
"""A rule's ``from`` or ``to``. A string is `INTERNET`, a DNS name, or ``*.`` and a domain."""
INTERNET = "internet"

BUILT_IN_KEYS = (KIND, SERVICE, PROJECT, NAME, NETWORK, HOST, IS_POD)
"""The keys that do not name a label, in the order in which a selector is printed."""
ALL_CONTAINERS = "kind=container"

_CHOICES = {KIND: ("container", "host"), IS_POD: ("yes", "no")}
_CASELESS_KEYS = (KIND, IS_POD, HOST, NAME)
_QUOTED = r'"(?:[^"\\]|\\.)*+"'
_TERM = re.compile(
    rf'\s*+(?P<prefix>(?i:{LABEL_PREFIX}))?\s*+(?P<key>{_QUOTED}|[^=,"]*+)\s*+='
    rf'\s*+(?P<value>{_QUOTED}|[^,"]*+)\s*+(?P<comma>,|\Z)'
)
# Text without these characters needs no quotes. Other selector languages use them as operators.
_SPECIAL = re.compile(r"""[\s,="'\\!*|&<>~()]""")
_ADDRESS_LIKE = re.compile(r"[0-9]+\.[0-9./\s-]*|[0-9a-fA-F.]*:[^=]*")
_PORTS = re.compile(r"([0-9]{1,9})(?:\s*-\s*([0-9]{1,9}))?(?:\s*/\s*(\w+))?")
_PORT_EXAMPLES = '5432, "8000-8002", "53/udp" or "sctp"'


def parse_selector(text: str) -> Terms:
    """Parse a selector such as ``service=db,tier=back``."""
    pairs, position = [], 0
    while (found := _TERM.match(text, position)) is not None:
        key = _parse_word(found["key"])
        is_built_in = not found["prefix"] and key.lower() in BUILT_IN_KEYS
        pairs.append(
            (key.lower() if is_built_in else LABEL_PREFIX + key, _parse_word(found["value"]))
        )
        if not found["comma"]:
            return build_terms(pairs)
        position = found.end()
    if position:
        raise ValueError("expected KEY=VALUE after each comma; commas mean 'and'")
    raise ValueError(f"expected KEY=VALUE, such as service=db; {ALL_CONTAINERS} selects them all")


def parse_workload(text: str) -> tuple[str, str]:
    """Split ``WORKLOAD[@HOST]`` into the workload and the host's nickname in lower case, or "".

    A label's value may contain ``@`` too, so try a selector as a whole first.
    """
    text = text.strip()
    name, _, host = text.rpartition("@") if "=" in text else text.partition("@")
    return (name, host.lower()) if name and not re.search('[=,"]', host) else (text, "")


def strip_host(text: str, nickname: str) -> str:
    """Return ``WORKLOAD[@HOST]`` without the host, if that is ``nickname``."""
    name, host = parse_workload(text)
    return name if host == nickname.lower() else text


def _parse_word(text: str) -> str:
    if text.startswith('"'):
        try:
            return str(json.loads(text))
        except ValueError:
            raise ValueError(f"{text!r} is not a valid JSON string") from None
    if not (text := text.strip()):
        raise ValueError('a key or value is missing; write "" for a label\'s empty value')
    if special := _SPECIAL.search(text):
        raise ValueError(
            f"unexpected {special[0]!r}: a selector has only KEY=VALUE terms and commas, and no "
            "wildcards or negation; put a literal key or value in double quotes"
        )
    return text


def build_terms(pairs: Iterable[tuple[str, str]]) -> Terms:
    """Validate pairs of an attribute's key and value, and return them in canonical form."""
    terms: dict[str, str] = {}
    for key, given in pairs:
        value = given.lower() if key in _CASELESS_KEYS else given
        _check_term(key, value)
        if key in terms:
            raise ValueError(
                f"the key {_format_key(key)} is repeated, but commas mean 'and'; "
                "use one rule or policy for each value"
            )
        terms[key] = value
    if terms.get(KIND) == "container":
        del terms[KIND]
    built_in = [(key, terms.pop(key)) for key in BUILT_IN_KEYS if key in terms]
    return (*built_in, *sorted(terms.items()))


def _check_term(key: str, value: str) -> None:
    name = key.removeprefix(LABEL_PREFIX)
    if not name or (name == key and key not in BUILT_IN_KEYS):
        raise ValueError(f"invalid key {name!r}")
    if not (is_publishable(name) and is_publishable(value)):
        raise ValueError("a key or value is at most 255 bytes long, and has no control characters")
    if key in _CHOICES and value not in _CHOICES[key]:
        choices = " or ".join(_CHOICES[key])
        raise ValueError(f"{key} must be {choices}; write {LABEL_PREFIX}{key}= for a label")
    if name == key and not value:
        raise ValueError(f"{key} cannot be empty")


def find_literal(terms: Terms) -> str:
    """Return a text that the record of every workload that matches ``terms`` contains."""
    values = (value for key, value in terms if key not in (HOST, IS_POD, KIND))
    return max(values, key=len, default="")


def format_selector(terms: Terms) -> str:
    """Format a selector, quoting the keys and values that need it."""
    return ",".join(f"{_format_key(k)}={_format_word(v)}" for k, v in terms) or ALL_CONTAINERS


def _format_key(key: str) -> str:
    name = key.removeprefix(LABEL_PREFIX)
    is_ambiguous = name.lower() in BUILT_IN_KEYS or name.lower().startswith(LABEL_PREFIX)
    return (LABEL_PREFIX if name != key and is_ambiguous else "") + _format_word(name)


def _format_word(text: str) -> str:
    return text if text and not _SPECIAL.search(text) else json.dumps(text, ensure_ascii=False)


def parse_network(text: str) -> Network:
    """Parse an IP address or a CIDR block that has no host bits."""
    try:
        interface = ip_interface(text.strip())
    except ValueError:
        raise ValueError("expected an address or a CIDR block, such as 192.0.2.0/24") from None
    if "%" in text or getattr(interface, "ipv4_mapped", None):
        raise ValueError("write the address without a zone, and an IPv4 address in IPv4 notation")
    if interface.ip != interface.network.network_address:
        raise ValueError(f"it has host bits set; write {interface.network} or {interface.ip}")
    return interface.network


def is_address_like(text: str) -> bool:
    """Return True if ``text`` is meant as an address or a CIDR block, even an invalid one."""
    return _ADDRESS_LIKE.fullmatch(text.strip()) is not None


def parse_outside(text: str) -> str:
    """Parse `INTERNET`, a DNS name or ``*.DOMAIN`` into lower case without a final dot."""
    if text.strip().lower() == INTERNET:
        return INTERNET
    if not text.isascii():
        raise ValueError("write an internationalised name in its ASCII form, with xn--")
    name = text.strip().lower().removesuffix(".")
    if ":" in name or "/" in name:
        raise ValueError(
            "write only the DNS name, without a scheme or path; the port goes in ports"
        )
    if "*" in name.removeprefix("*."):
        raise ValueError("a wildcard must be the whole first label, as in *.example.com")
    is_name = "." in name and is_valid_name(name.removeprefix("*."))
    if not is_name or name.rpartition(".")[2].isdigit() or is_loopback_name(name):
        raise ValueError(
            "expected a selector such as service=web, an outside DNS name such as api.example.com, "
            f"{INTERNET}, an address or a CIDR block; omit the key to allow any peer"
        )
    return name


def parse_destination(text: str) -> RulePeer:
    """Parse the ``to`` of a rule: what `parse_peer` or `parse_outside` accepts."""
    return parse_peer(text) if "=" in text or is_address_like(text) else parse_outside(text)


def parse_peer(text: str) -> Terms | Network:
    """Parse the ``from`` of a rule: a selector, an IP address or a CIDR block."""
    if is_address_like(text):
        return parse_network(text)
    if "=" not in text:
        raise ValueError(
            "expected a selector such as service=web, an address or a CIDR block, but no DNS name "
            f"or {INTERNET}, which only `to` accepts; omit the key to allow any peer"
        )
    return parse_selector(text)


def format_peer(peer: RulePeer) -> str:
    """Format a rule's peer. A single address has no prefix length."""
    if isinstance(peer, str):
        return peer
    if isinstance(peer, tuple):
        return format_selector(peer)
    return str(peer.network_address if peer.num_addresses == 1 else peer)


def parse_ports(text: str) -> PortRange:
    """Parse ``PORT[-PORT][/PROTOCOL]``, or a protocol alone for all its ports."""
    text = text.strip().lower()
    if text in PROTOCOLS:
        return PortRange(text)
    if text.startswith(("icmp", "ping")):
        raise ValueError("ping has no port: only a rule without ports allows it")
    if ":" in text:
        raise ValueError("name the container's own port, not a published one; a range is LOW-HIGH")
    if (found := _PORTS.fullmatch(text)) is None:
        raise ValueError(f"expected a port, a range or a protocol, such as {_PORT_EXAMPLES}")
    first, last, protocol = int(found[1]), int(found[2] or found[1]), found[3] or "tcp"
    if protocol not in PROTOCOLS:
        raise ValueError(f"the protocol must be one of {', '.join(PROTOCOLS)}")
    if not (1 <= first <= MAX_PORT and 1 <= last <= MAX_PORT):
        raise ValueError(f"a port is a number from 1 to {MAX_PORT}")
    if first > last:
        raise ValueError(f"the range is reversed; write {last}-{first}")
    return PortRange(protocol, first, last)


def format_ports(ports: PortRange) -> str:
    """Format a port range, omitting the default protocol TCP."""
    protocol, first, last = ports
    if ports == PortRange(protocol):
        return protocol
    numbers = str(first) if first == last else f"{first}-{last}"
    return numbers if protocol == "tcp" else f"{numbers}/{protocol}"
