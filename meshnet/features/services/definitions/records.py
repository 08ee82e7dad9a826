"""The keys and records of the channel `services` (wire.md section 6.14). Sans-IO."""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Callable
from ipaddress import IPv4Address, ip_address, ip_network
from typing import Annotated, NamedTuple

from msgspec import Meta, convert

from meshnet.containers.selectors import MAX_PORT
from meshnet.crdt.base import MAX_VALUE_BYTES
from meshnet.features.services import syntax
from meshnet.features.services.model import (
    Definition,
    Protocol,
    PublishedPort,
    ServiceId,
    ServicePort,
)
from meshnet.ids import Address, Network

MAX_STORED_PORTS = 255
"""The format's limit on ports, and on published ports. Users get the lower `syntax.MAX_PORTS`."""
MAX_ID_BYTES = 199
"""The maximum length of `ServiceId.key`, which leaves room for an IPv6 VIP in a record's name."""

_NAME = re.compile(r"[a-z0-9_-]{1,63}")
_SCOPE = re.compile(r"[a-z0-9_.-]*")
# The path becomes part of an HTTP request line.
_BASIC_CHECK = re.compile(r"(tcp|http:/(?!/)[!-~]*)?")
# The stored selector of a service with an extended check has this term (wire.md section 6.14).
_EXTENDED_TERM = "requires", "extended-check"

_Port = Annotated[int, Meta(gt=0, le=MAX_PORT)]


class Record(NamedTuple):
    """A service's stored options. ``subnet`` or ``address`` is what was requested for its VIP."""

    definition: Definition
    subnet: Network | None = None
    address: Address | None = None
    ignored: tuple[str, ...] = ()
    """The fields of which this release does not understand some or all of the value."""


def check_id(id_: ServiceId) -> None:
    """Raise ValueError unless peers accept ``id_``."""
    if not _NAME.fullmatch(id_.name):
        expected = "1 to 63 lower-case letters, digits, hyphens and underscores"
        raise ValueError(f"invalid service name {id_.name!r}: expected {expected}")
    for kind, scope in ("project", id_.project), ("network", id_.network):
        if not _SCOPE.fullmatch(scope):
            expected = "lower-case letters, digits, dots, hyphens and underscores"
            raise ValueError(f"invalid {kind} {scope!r}: expected {expected}")
    if len(id_.key) > MAX_ID_BYTES:
        limit = f"name, project and network may have {MAX_ID_BYTES - 2} characters together"
        raise ValueError(f"the scope of the service {id_.name} is too long: {limit}")


def format_key(id_: ServiceId, vip: Address | None = None) -> str:
    """Return the key of a service's options, or that of one of its VIPs."""
    return id_.key if vip is None else f"{id_.key}@{vip}"


def parse_key(key: str) -> tuple[ServiceId, Address | None]:
    """Invert `format_key`. Raises ValueError, also for another spelling of the same address."""
    name, separator, address = key.partition("@")
    id_ = ServiceId.from_key(name)
    vip = _parse_address(address) if separator else None
    check_id(id_)
    if key != format_key(id_, vip):
        raise ValueError(f"{address!r} is not a canonical address")
    return id_, vip


def has_extended_check(definition: Definition) -> bool:
    """Return True if the check has HTTPS, a host, a port or a timeout."""
    return bool(definition.check_timeout_ms) or not _BASIC_CHECK.fullmatch(definition.check)


def pack_record(record: Record) -> bytes:
    """Encode a record. Raises ValueError unless peers will decode the same record."""
    definition = record.definition
    if (
        not 0 < len(definition.ports) <= MAX_STORED_PORTS
        or len(definition.published) > MAX_STORED_PORTS
    ):
        raise ValueError(f"a service needs 1 to {MAX_STORED_PORTS} ports, and can publish as many")
    fields = {
        "ports": definition.ports,
        "select": definition.selector,
        "check": definition.check,
        "affinity": definition.has_affinity,
        "prefer_local": definition.prefers_local,
        "publish": [(*each[:3], str(each.address or "")) for each in definition.published],
        "declared": definition.is_declared,
        "subnet": str(record.subnet or ""),
        "address": str(record.address or ""),
    }
    if has_extended_check(definition):
        timeout = syntax.format_check_timeout(definition.check_timeout_ms)
        fields["check"] = {"target": definition.check, "timeout": timeout}
        if not definition.is_declared:  # Each replica follows its own labels.
            fields["select"] = (*definition.selector, _EXTENDED_TERM)
    present = {name: value for name, value in fields.items() if value}
    packed = json.dumps(present, separators=(",", ":"), sort_keys=True).encode()
    if len(packed) > MAX_VALUE_BYTES:
        size = f"{len(packed)} bytes: the limit is {MAX_VALUE_BYTES}"
        raise ValueError(f"the service's options take {size}; use fewer ports or selectors")
    if (parsed := parse_record(packed)) is None or parsed.ignored:
        invalid = ", ".join(parsed.ignored) if parsed else "ports or select"
        raise ValueError(f"invalid or duplicate value in the service's option {invalid}")
    return packed


def parse_record(packed: bytes) -> Record | None:
    """Decode any bytes without raising. Return None if the ports or the selector are unusable.

    Unknown fields are skipped. Any other value that is not understood is skipped too, and listed
    in `Record.ignored`. A selector is all or nothing, because fewer terms select more containers.
    """
    try:
        fields = convert(json.loads(packed.decode()), dict[str, object])
        selector = tuple(map(_parse_term, convert(fields.get("select", []), list)))
    except ValueError, RecursionError:
        return None
    reader = _FieldReader(fields)
    ports = reader.read_list("ports", _parse_port, lambda port: port[:2])
    served = {port[:2] for port in ports}

    def parse_published(value: object) -> PublishedPort:
        port = _parse_published(value)
        if (port.protocol, port.port) not in served:
            raise ValueError("the service lacks the port")
        return port

    check, timeout_ms = reader.read("check", _parse_check, ("", 0))
    definition = Definition(
        ports,
        selector,
        check,
        reader.read("affinity", _parse_flag, False),
        reader.read("prefer_local", _parse_flag, False),
        reader.read_list("publish", parse_published, lambda port: (*port[:2], port.address)),
        reader.read("declared", _parse_flag, False),
        timeout_ms,
    )
    if has_extended_check(definition):
        terms = tuple(each for each in selector if each != _EXTENDED_TERM)
        definition = definition._replace(selector=terms)
    subnet = reader.read("subnet", _parse_subnet, None)
    address = reader.read("address", _parse_address, None)
    return Record(definition, subnet, address, tuple(reader.ignored)) if ports else None


class _FieldReader:
    """Reads the fields of a JSON object, and notes those that are not understood."""

    def __init__(self, fields: dict[str, object]) -> None:
        self._fields = fields
        self.ignored: list[str] = []

    def read[T](self, name: str, parse: Callable[[object], T], default: T) -> T:
        try:
            return parse(self._fields[name]) if name in self._fields else default
        except ValueError:
            self.ignored.append(name)
            return default

    def read_list[T](
        self, name: str, parse: Callable[[object], T], identify: Callable[[T], object]
    ) -> tuple[T, ...]:
        """Read the valid items of a list; of those with the same identity, only the first."""
        values: list[object] = self.read(name, lambda value: convert(value, list), [])
        items: dict[object, T] = {}
        for value in values[:MAX_STORED_PORTS]:
            with contextlib.suppress(ValueError):
                item = parse(value)
                items.setdefault(identify(item), item)
        if len(items) < len(values):
            self.ignored.append(name)
        return tuple(items.values())


def _parse_flag(value: object) -> bool:
    return convert(value, bool)


def _parse_subnet(value: object) -> Network:
    address, _, length = convert(value, str).partition("/")
    return ip_network(f"{_parse_address(address)}/{length}")


def _parse_address(value: object) -> Address:
    if "%" in (text := convert(value, str)):
        raise ValueError("a VIP has no zone")
    return ip_address(text)


def _parse_check(value: object) -> tuple[str, int]:
    """Return a check and its timeout in milliseconds."""
    if isinstance(value, str) and _BASIC_CHECK.fullmatch(value):
        return value, 0
    if isinstance(value, dict) and value.keys() == {"target", "timeout"}:
        target, timeout = (convert(value[key], str) for key in ("target", "timeout"))
        if target and syntax.parse_check(target) == target:
            return target, syntax.parse_check_timeout(timeout)
    raise ValueError("unknown health check")


def _parse_term(value: object) -> tuple[str, str]:
    key, text = convert(value, tuple[str, str])
    if not (key + text).isprintable():
        raise ValueError("a selector's term is not printable")
    return key, text


def _parse_port(value: object) -> ServicePort:
    return ServicePort(*convert(value, tuple[Protocol, _Port, _Port]))


def _parse_published(value: object) -> PublishedPort:
    protocol, host_port, port, address = convert(value, tuple[Protocol, _Port, _Port, str])
    return PublishedPort(protocol, host_port, port, IPv4Address(address) if address else None)
