"""The wire encoding of a host's or container's record (docs/internals/wire.md 6.11)."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from meshnet.containers.labels import COMPOSE_SERVICE_LABELS as COMPOSE_SERVICE_LABELS
from meshnet.containers.labels import DECLARATION_PREFIX as DECLARATION_PREFIX
from meshnet.crdt import MalformedError
from meshnet.features.endpoints import PROGRAM_ID as PROGRAM_ID
from meshnet.features.endpoints import READY as READY
from meshnet.features.endpoints import Entry as Entry
from meshnet.features.endpoints import Membership as Membership
from meshnet.ids import Address as Address
from meshnet.wire.cursor import Cursor, pack_text
from meshnet.wire.packets import MAC_BYTES

# From wire.md section 6.11.
MAX_ENDPOINT_BYTES = 4096
_MAX_TEXT_BYTES = 255
MAX_ITEMS = 255
"""The maximum length of each of an endpoint's lists, such as its names or labels."""
_PORT = struct.Struct(">?HH")
_TAKEN_PORT = struct.Struct(">?H")
_FAMILIES: dict[int, type[Address]] = {4: IPv4Address, 16: IPv6Address}


class EntryHeader(NamedTuple):
    """The leading fields of an `Entry`, which are much cheaper to decode than all of them."""

    id: str
    kind: str
    mac: bytes
    addresses: tuple[Address, ...]


def find_declared_name(entry: Entry) -> str:
    """Return the name of the service that a container would declare, or "" if it has none."""
    keys = f"{DECLARATION_PREFIX}name", *COMPOSE_SERVICE_LABELS
    return next(filter(None, (*map(dict(entry.labels).get, keys), *entry.names[:1])), "")


def pack_entry(entry: Entry) -> bytes:
    """Encode a host or container record. Raises ValueError if peers would reject the result."""
    if not _is_mac(entry.mac):
        raise ValueError(f"{entry.mac.hex(':')} is not a valid unicast MAC address")
    names, name_edits = _edit_names(entry)
    taken = [_TAKEN_PORT.pack(*each) for each in entry.taken_ports]
    packed = b"".join(
        (
            *(_pack_string(entry.id), _pack_string(entry.kind), _pack_bytes(entry.mac)),
            _pack_addresses(entry.addresses),
            _pack_list([_pack_string(name) for name in names]),
            _pack_list([_pack_string(key) + _pack_string(value) for key, value in entry.labels]),
            *(_pack_string(entry.image), max(0, entry.since).to_bytes(8, "big")),
            *(_pack_extension(entry), name_edits),
            _pack_list(taken) if taken else b"",
        )
    )
    if len(packed) > MAX_ENDPOINT_BYTES:
        raise ValueError(f"{entry.id} is {len(packed)} bytes: the limit is {MAX_ENDPOINT_BYTES}")
    return packed


def parse_entry(packed: bytes) -> Entry:
    """Decode a host or container record, ignoring extra trailing fields. Raises MalformedError."""
    cursor = Cursor(packed)
    header = _read_header(cursor)
    names, labels, image, since = _read_details(cursor)
    fields = *header, names, labels, image, since
    if not cursor.remaining:
        return Entry(*fields)
    try:
        health, network, project, hostname = cursor.read_texts(4)
        extended = *fields, health, network, project, hostname, _read_addresses(cursor)
    except MalformedError:
        # The format allows any bytes here, and all replicas must accept the same entries.
        return Entry(*fields)
    try:
        memberships = tuple(_read_membership(cursor) for _ in range(cursor.read_u8()))
        own_names = _restore_names(cursor, names, memberships) if memberships else names
    except MalformedError:
        return Entry(*extended)
    entry = Entry(*extended, memberships, _read_taken_ports(cursor))
    return entry if own_names == names else entry.replaced(names=own_names)


def parse_header(packed: bytes) -> EntryHeader:
    """Decode only the leading fields of a record. Raises MalformedError."""
    return EntryHeader(*_read_header(Cursor(packed)))


def validate_entry(packed: bytes) -> None:
    """Raise MalformedError if `parse_entry` would, which accepts any bytes after these fields."""
    cursor = Cursor(packed)
    _read_header(cursor)
    _read_details(cursor)


def _read_header(cursor: Cursor) -> tuple[str, str, bytes, tuple[Address, ...]]:
    if cursor.remaining > MAX_ENDPOINT_BYTES:
        raise MalformedError(f"oversized endpoint: {cursor.remaining} bytes")
    id_, kind = cursor.read_texts(2)
    mac = cursor.read_bytes(cursor.read_u8())
    if not _is_mac(mac):
        raise MalformedError("invalid unicast MAC address")
    return id_, kind, mac, _read_addresses(cursor)


def _read_details(cursor: Cursor) -> tuple[tuple[str, ...], tuple[tuple[str, str], ...], str, int]:
    """Read a record's names, labels, image and start time."""
    names = tuple(cursor.read_texts(cursor.read_u8()))
    texts = cursor.read_texts(2 * cursor.read_u8() + 1)
    image = texts.pop()
    labels = tuple(zip(texts[::2], texts[1::2], strict=True))
    return names, labels, image, cursor.read_u64()


def id_in(packed: bytes) -> str:
    """Return the id in an encoded host or container record that has already been validated."""
    return packed[1 : 1 + packed[0]].decode()


def _is_mac(mac: bytes) -> bool:
    return not mac or (len(mac) == MAC_BYTES and any(mac) and not mac[0] & 1)


def _pack_extension(entry: Entry) -> bytes:
    """Encode the optional fields, or nothing if all of them are empty."""
    texts = entry.health, entry.network, entry.project, entry.hostname
    has_lists = entry.memberships or entry.taken_ports
    if not any(texts) and not entry.local_addresses and not has_lists:
        return b""
    packed = b"".join(map(_pack_string, texts)) + _pack_addresses(entry.local_addresses)
    if has_lists:
        packed += _pack_list([_pack_membership(each) for each in entry.memberships])
    return packed


def _edit_names(entry: Entry) -> tuple[Sequence[str], bytes]:
    """Return the names as the format lists them, and the bytes that `_restore_names` needs.

    Exactly the ready backends of a service list its name. The bytes are the *name edits* of
    wire.md section 6.11.
    """
    if not entry.memberships or len(entry.names) > MAX_ITEMS:
        return entry.names, b""
    ready = dict.fromkeys(each.service_name for each in entry.memberships if each.state == READY)
    unready = {name: at for at, name in enumerate(entry.names, 1) if name not in ready}
    positions = [unready.pop(each.service_name, 0) for each in entry.memberships]
    kept = [name for at, name in enumerate(entry.names, 1) if at not in positions]
    appended = [name for name in ready if name not in kept][: MAX_ITEMS - len(kept)]
    return kept + appended, bytes((len(appended), *positions))


def _restore_names(
    cursor: Cursor, names: Sequence[str], memberships: Sequence[Membership]
) -> tuple[str, ...]:
    """Invert `_edit_names`. Raises MalformedError."""
    if (appended := cursor.read_u8()) > len(names):
        raise MalformedError(f"{appended} of {len(names)} names are appended")
    restored = list(names[: len(names) - appended])
    for at, each in sorted(zip(cursor.read_bytes(len(memberships)), memberships, strict=True)):
        if at:
            restored.insert(at - 1, each.service_name)
    return tuple(restored)


def _pack_membership(membership: Membership) -> bytes:
    texts = map(_pack_string, (membership.service, membership.state, membership.reason))
    return b"".join(texts) + _pack_list([_PORT.pack(*each) for each in membership.ports])


def _read_membership(cursor: Cursor) -> Membership:
    service, state, reason = cursor.read_texts(3)
    ports = _PORT.iter_unpack(cursor.read_bytes(cursor.read_u8() * _PORT.size))
    return Membership(service, state, reason, tuple(ports))


def _read_taken_ports(cursor: Cursor) -> tuple[tuple[bool, int], ...]:
    size = cursor.read_u8() * _TAKEN_PORT.size if cursor.remaining else 0
    if not 0 < size <= cursor.remaining:
        return ()
    return tuple(_TAKEN_PORT.iter_unpack(cursor.read_bytes(size)))


def _pack_addresses(addresses: Sequence[Address]) -> bytes:
    return _pack_list([_pack_bytes(address.packed) for address in addresses])


def _pack_string(text: str) -> bytes:
    return pack_text(text, _MAX_TEXT_BYTES)


def _pack_bytes(raw: bytes) -> bytes:
    return bytes((len(raw),)) + raw


def _pack_list(items: Sequence[bytes]) -> bytes:
    if len(items) > MAX_ITEMS:
        raise ValueError(f"{len(items)} addresses, names or labels: the limit is {MAX_ITEMS}")
    return bytes((len(items),)) + b"".join(items)


def _read_addresses(cursor: Cursor) -> tuple[Address, ...]:
    return tuple([_read_address(cursor) for _ in range(cursor.read_u8())])


def _read_address(cursor: Cursor) -> Address:
    size = cursor.read_u8()
    if size not in _FAMILIES:
        raise MalformedError(f"invalid address length: {size} bytes")
    return _FAMILIES[size](cursor.read_uint(size))
