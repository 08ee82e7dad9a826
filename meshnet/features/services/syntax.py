"""Parses and formats the options of a service, for commands, labels and the library. Sans-IO.

The parsers raise ValueError with the cause and the remedy. Formatting a result and parsing it again
gives an equal result.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address
from typing import NamedTuple

from meshnet._util.hostnames import check_not_loopback, is_valid_name
from meshnet.containers import selectors
from meshnet.containers.address_spec import parse_address_spec
from meshnet.containers.selectors import KIND, MAX_PORT, Terms
from meshnet.features.services.model import (
    Definition,
    Protocol,
    PublishedPort,
    ServiceId,
    ServicePort,
)
from meshnet.ids import Address, Network

Texts = str | Iterable[str]
"""The value of a repeatable option. Each string may hold several items, separated by commas."""

# Every host stores each definition, and a declaring container's record repeats its ports.
MAX_PORTS = 32
MAX_TERMS = 8
MAX_PATH_CHARACTERS = 255
# Keeps `ServiceId.key` within the 255 bytes of a text in an endpoint record.
MAX_SCOPE_CHARACTERS = 95
# Applies to all values of one option together, before any of them is parsed.
MAX_OPTION_CHARACTERS = 2048
# A check that hangs occupies one of the node's slots for concurrent checks until it times out.
MIN_CHECK_TIMEOUT_MS, MAX_CHECK_TIMEOUT_MS = 100, 60_000

_MAX_SHOWN_CHARACTERS = 60
# The default of --listen. Publishing it would divert the links between the hosts.
_NODE_PORT = 6783
# DNS answers `tasks.NAME` with the backends of the service NAME.
_RESERVED_NAME = "tasks"
_NUMBER = re.compile(r"[0-9]{1,9}")
_RANGE = re.compile(r"[0-9]+-[0-9]+")
# RFC 9112 section 3.2.1: the origin form of a request target, which has no fragment.
_PATH = re.compile(r'/[!"$-~]*')
_CHECK = re.compile(
    r"tcp(:(//:)?(?P<tcp_port>[0-9]+))?|(?P<scheme>https?)"
    r"(:(//(?P<host>[^/:]*)(:(?P<port>[0-9]+))?|(?=/(?!/)))(?P<path>/.*)?)?",
    re.ASCII | re.IGNORECASE,
)
_DURATION = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?)(ms|s|m)?")
_UNITS_MS = {"ms": 1, "s": 1000, "m": 60_000}
_CHECK_FORM = "tcp[:PORT] or http[s]:[//[HOST][:PORT]]/PATH, such as http:/up or https://:8443/up"
_PORT_FORM = "PORT[:TARGET][/udp], such as 80:8080 or 53/udp"
_PUBLISHED_FORM = "[ADDRESS:]HOST_PORT:PORT[/udp], such as 8000:80"


def parse_name(text: str) -> str:
    """Return a service's name, which is one DNS label, in lower case."""
    name = text.strip()
    if "." in name or not is_valid_name(name):
        raise ValueError(
            f"invalid service name {_quote(text)}: use at most 63 letters, digits, - and _"
        )
    check_not_loopback(name)
    if name.lower() == _RESERVED_NAME:
        raise ValueError(f"{name!r} is reserved for the backends' DNS names: choose another name")
    return name.lower()


def parse_id(text: str, project: str = "", network: str = "") -> ServiceId:
    """Parse ``NAME[.PROJECT[.NETWORK]]``. A ``project`` or ``network`` must not contradict it."""
    name, *qualifiers = text.strip().split(".", 2)
    scope = {"project": project, "network": network}
    scope = {kind: _parse_scope(kind, value) if value else "" for kind, value in scope.items()}
    is_network_only = not project and network and ".".join(qualifiers).lower() == scope["network"]
    for kind, given in zip(scope, () if is_network_only else qualifiers, strict=False):
        value = _parse_scope(kind, given)
        if scope[kind] not in ("", value):
            raise ValueError(
                f"{_quote(text)} names the {kind} {value}, not {scope[kind]}: omit one of the two"
            )
        scope[kind] = value
    return ServiceId(parse_name(name), **scope)


def _parse_scope(kind: str, text: str) -> str:
    if len(text) > MAX_SCOPE_CHARACTERS or not is_valid_name(text):
        raise ValueError(
            f"invalid {kind} {_quote(text)}: use at most {MAX_SCOPE_CHARACTERS} letters, digits, "
            "- and _, and at most 63 without a dot"
        )
    return text.lower()


def parse_ports(texts: Texts) -> tuple[ServicePort, ...]:
    """Parse ``PORT[:TARGET][/PROTOCOL]`` items, and keep their order."""
    ports: dict[tuple[str, int], ServicePort] = {}
    for item in _split_items("ports", texts):
        try:
            fields, protocol = _split_protocol(item)
            if len(fields) > 2:
                raise ValueError(f"expected {_PORT_FORM}")
            numbers = [_parse_number(each, _PORT_FORM) for each in fields]
        except ValueError as error:
            raise ValueError(f"invalid port {_quote(item)}: {error}") from None
        if (protocol, numbers[0]) in ports:
            raise ValueError(f"the port {numbers[0]}/{protocol} is repeated: give each port once")
        ports[protocol, numbers[0]] = ServicePort(protocol, numbers[0], numbers[-1])
    if not ports:
        raise ValueError(f"a service needs at least one port: expected {_PORT_FORM}")
    return tuple(ports.values())


def parse_published(texts: Texts) -> tuple[PublishedPort, ...]:
    """Parse ``[ADDRESS:]HOST_PORT:PORT[/PROTOCOL]`` items. One number stands for both ports."""
    published: list[PublishedPort] = []
    for item in _split_items("published ports", texts):
        try:
            port = _parse_published_port(item)
        except ValueError as error:
            raise ValueError(f"cannot publish {_quote(item)}: {error}") from None
        if any(is_overlapping(port, other) for other in published):
            raise ValueError(
                f"the host port {port.host_port}/{port.protocol} is repeated: publish it once"
            )
        published.append(port)
    return tuple(published)


def is_overlapping(first: PublishedPort, second: PublishedPort) -> bool:
    """Return True if a packet could be meant for both published ports."""
    is_same_port = (first.protocol, first.host_port) == (second.protocol, second.host_port)
    return is_same_port and (first.address is None or second.address in (None, first.address))


def _parse_published_port(item: str) -> PublishedPort:
    fields, protocol = _split_protocol(item)
    if "[" in item or "::" in item or len(fields) > 8:
        raise ValueError("ports are published over IPv4 only; give an IPv4 address, or none")
    if len(fields) > 3:
        raise ValueError(f"expected {_PUBLISHED_FORM}")
    address = _parse_host_address(fields.pop(0)) if len(fields) == 3 else None
    numbers = [_parse_number(each, _PUBLISHED_FORM) for each in fields]
    return PublishedPort(protocol, numbers[0], numbers[-1], address)


def _parse_host_address(text: str) -> IPv4Address | None:
    try:
        address = IPv4Address(text)
    except ValueError:
        raise ValueError("expected a host's IPv4 address before the two ports") from None
    if address.is_loopback:
        raise ValueError("a port cannot be published on loopback alone; use the service's VIP")
    if address.is_multicast or address.is_reserved:
        raise ValueError(f"{address} is not a unicast address; give a host's address, or none")
    return None if address.is_unspecified else address


def _split_protocol(item: str) -> tuple[list[str], Protocol]:
    ports, slash, protocol = item.lower().partition("/")
    if slash and protocol.strip() not in ("tcp", "udp"):
        raise ValueError("a service balances only TCP and UDP; write /tcp or /udp")
    return [each.strip() for each in ports.split(":")], "udp" if "udp" in protocol else "tcp"


def _parse_number(text: str, form: str) -> int:
    if _RANGE.fullmatch(text):
        raise ValueError("ranges are not supported; list each port")
    if not _NUMBER.fullmatch(text):
        raise ValueError(f"expected {form}")
    if not 1 <= int(text) <= MAX_PORT:
        raise ValueError(f"a port is a number from 1 to {MAX_PORT}")
    return int(text)


class CheckTarget(NamedTuple):
    """The parts of a health check. An omitted ``host`` is "", and an omitted ``port`` is 0."""

    scheme: str
    host: str = ""
    port: int = 0
    path: str = ""


def split_check(text: str) -> CheckTarget:
    """Split ``tcp[:PORT]`` or ``http[s]:[//[HOST][:PORT]]/PATH``, without validating the parts."""
    if (found := _CHECK.fullmatch(text)) is None:
        raise ValueError(f"expected {_CHECK_FORM}")
    port = found["tcp_port"] or found["port"]
    number = _parse_number(port, _CHECK_FORM) if port else 0
    if not found["scheme"]:
        return CheckTarget("tcp", port=number)
    host = (found["host"] or "").lower()
    return CheckTarget(found["scheme"].lower(), host, number, found["path"] or "/")


def parse_check(text: str) -> str:
    """Return a health check in its canonical form, or "" for none."""
    if not text.strip():
        return ""
    try:
        scheme, host, port, path = split_check(text.strip())
        if host and not is_valid_name(host):
            raise ValueError("the host must be a DNS name or an IPv4 address")
        if len(path) > MAX_PATH_CHARACTERS:
            raise ValueError(f"the path may have at most {MAX_PATH_CHARACTERS} characters")
        if path and not _PATH.fullmatch(path):
            raise ValueError(
                "percent-encode spaces, #, control characters and non-ASCII characters in the path"
            )
    except ValueError as error:
        raise ValueError(f"invalid check {_quote(text)}: {error}") from None
    authority = f"{host}:{port}" if port else host
    if not path:
        return scheme + authority
    return f"{scheme}://{authority}{path}" if authority or path[:2] == "//" else f"{scheme}:{path}"


def parse_check_timeout(text: str) -> int:
    """Return a duration in milliseconds, or 0 for "". A number without a unit is in seconds."""
    if not text.strip():
        return 0
    found = _DURATION.fullmatch(text.strip())
    timeout_ms = round(float(found[1]) * _UNITS_MS[found[2] or "s"]) if found else 0
    if not MIN_CHECK_TIMEOUT_MS <= timeout_ms <= MAX_CHECK_TIMEOUT_MS:
        raise ValueError(f"invalid check timeout {_quote(text)}: expected 100ms to 60s, such as 5s")
    return timeout_ms


def format_check_timeout(timeout_ms: int) -> str:
    """Format a check's timeout. For the default, the result is empty."""
    return f"{timeout_ms / 1000:g}s" if timeout_ms else ""


def parse_selector(texts: Texts) -> Terms:
    """Parse selectors in the syntax of policies, all of which a backend must match."""
    terms: dict[str, str] = {}
    given = list(_iter_limited("selectors", texts))
    for text in given:
        try:
            for key, value in selectors.parse_selector(text):
                if terms.setdefault(key, value) != value:
                    raise ValueError("its key is repeated, but a backend must match all selectors")
                if key == KIND:
                    raise ValueError("hosts are never backends; select containers")
        except ValueError as error:
            raise ValueError(f"invalid selector {_quote(text)}: {error}") from None
    if len(terms) > MAX_TERMS:
        raise ValueError(f"the selectors have {len(terms)} terms: use at most {MAX_TERMS}")
    if given and not terms:  # Without a term, the service's name would select the backends.
        return ((KIND, "container"),)
    return selectors.build_terms(terms.items())


def parse_vip(text: str) -> Address | Network | None:
    """Parse a VIP, ``[net:]SUBNET`` to allocate one from, or ``auto``, which gives None."""
    if len(given := text.strip()) > _MAX_SHOWN_CHARACTERS:
        raise ValueError(f"invalid address {_quote(text)}: expected one address or subnet")
    spec = parse_address_spec(given.removeprefix("net:"))
    if given.startswith("net:") and (spec.address is not None or spec.network is None):
        raise ValueError(f"invalid subnet {_quote(text)}: expected one such as net:10.32.5.0/24")
    return spec.network if spec.address is None else spec.address


def build_definition(
    ports: Texts,
    *,
    select: Texts = (),
    check: str = "",
    check_timeout: str = "",
    affinity: bool = False,
    prefer_local: bool = False,
    publish: Texts = (),
    is_declared: bool = False,
) -> Definition:
    """Parse all options of a service, and validate their combination."""
    definition = Definition(
        parse_ports(ports),
        parse_selector(select),
        parse_check(check),
        affinity,
        prefer_local,
        parse_published(publish),
        is_declared,
        parse_check_timeout(check_timeout),
    )
    offered = {(each.protocol, each.port) for each in definition.ports}
    if definition.check_timeout_ms and not definition.check:
        raise ValueError("a check timeout needs a check: add one, or omit the timeout")
    has_tcp = any(protocol == "tcp" for protocol, _ in offered)
    if definition.check and not (has_tcp or split_check(definition.check).port):
        raise ValueError("a check needs a TCP port: name one in the check, as in tcp:8080")
    for each in definition.published:
        refusal = f"cannot publish {format_published(each)}"
        if (each.protocol, each.port) not in offered:
            raise ValueError(
                f"{refusal}: the service has no port {each.port}/{each.protocol}; "
                "name one of its ports, not a target port, and append /udp for UDP"
            )
        if each.host_port == _NODE_PORT:
            raise ValueError(f"{refusal}: nodes listen on that port; use another host port")
    return definition


def format_port(service_port: ServicePort) -> str:
    """Format a port, omitting the default protocol TCP and a target that equals the port."""
    protocol, port, target = service_port
    return _append_protocol(str(port) if port == target else f"{port}:{target}", protocol)


def format_published(published: PublishedPort) -> str:
    """Format a published port, omitting the default protocol TCP."""
    protocol, host_port, port, address = published
    return _append_protocol(f"{f'{address}:' if address else ''}{host_port}:{port}", protocol)


def _append_protocol(text: str, protocol: Protocol) -> str:
    return text if protocol == "tcp" else f"{text}/{protocol}"


def _split_items(what: str, texts: Texts) -> list[str]:
    items = [item.strip() for text in _iter_limited(what, texts) for item in text.split(",")]
    if len(items) > MAX_PORTS:
        raise ValueError(f"{len(items)} {what} are too many: a service has at most {MAX_PORTS}")
    return items


def _iter_limited(what: str, texts: Texts) -> Iterator[str]:
    """Yield an option's values up to its size limit. A single empty string stands for none."""
    size = 0
    for text in filter(None, [texts]) if isinstance(texts, str) else texts:
        if (size := size + len(text) + 1) > MAX_OPTION_CHARACTERS:
            raise ValueError(
                f"the {what} are too long: use at most {MAX_OPTION_CHARACTERS} characters"
            )
        yield text


def _quote(text: str) -> str:
    return repr(text[:_MAX_SHOWN_CHARACTERS]) + ("..." if text[_MAX_SHOWN_CHARACTERS:] else "")
