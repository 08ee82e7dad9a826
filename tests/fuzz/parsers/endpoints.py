"""Any bytes parse as an endpoint entry or port alias that round-trips, or are rejected."""

import contextlib
from collections.abc import Callable, Iterator
from ipaddress import ip_address, ip_interface

from meshnet.features.endpoints import Entry, Membership
from meshnet.features.endpoints.entry import (
    id_in,
    pack_entry,
    parse_entry,
    parse_header,
    validate_entry,
)
from meshnet.linux.attachments import Attachment, pack_alias, parse_alias
from meshnet.wire.cursor import MalformedError

COVERS = (
    "meshnet.features.endpoints.entry:parse_entry",
    "meshnet.features.endpoints.entry:parse_header",
    "meshnet.linux.attachments:parse_alias",
)


def is_accepted(parse: Callable[[bytes], object], data: bytes) -> bool:
    try:
        parse(data)
    except MalformedError:
        return False
    return True


def check(data: bytes) -> None:
    assert is_accepted(validate_entry, data) == is_accepted(parse_entry, data)
    with contextlib.suppress(MalformedError):
        entry = parse_entry(data)
        if entry.memberships or entry.taken_ports:
            # A writer may list other names, and so need fewer bytes. It also
            # writes every true flag as 1.
            with contextlib.suppress(ValueError):
                assert parse_entry(pack_entry(entry)) == entry
        else:
            assert data.startswith(pack_entry(entry))
        assert id_in(data) == entry.id
        assert parse_header(data) == (entry.id, entry.kind, entry.mac, entry.addresses)
    if (attachment := parse_alias(data[:255].decode(errors="replace"))) is not None:
        with contextlib.suppress(ValueError):  # The canonical form may exceed the maximum length.
            assert parse_alias(pack_alias(attachment)) == attachment


def seeds() -> Iterator[bytes]:
    mac, addresses = b"\2" * 6, (ip_address("10.32.0.7"), ip_address("fd00::7"))
    whole = pack_entry(Entry("web", "container", mac, addresses, ("www",), (("a", "b"),), "i", 7))
    yield from (whole, whole[:-1], whole + bytes(5000), whole.replace(mac, b"\3" * 6))
    yield pack_entry(Entry(""))
    memberships = Membership("//web", "ready", "", ((False, 80, 8080),)), Membership("//www", "")
    backend = pack_entry(parse_entry(whole).replaced(memberships=memberships))
    yield from (backend, backend[:-1], backend[:-3] + b"\7\0\0")
    host = pack_entry(Entry("host", "host", taken_ports=((False, 22), (True, 123))))
    yield from (host, host[:-1])
    alias = pack_alias(
        Attachment("web", "7", mac, 7, (ip_interface("10.32.0.7/12"),), addresses[0])
    )
    yield from (alias.encode(), alias[:-1].encode(), b"meshnet 7")
