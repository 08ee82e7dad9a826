"""Any bytes parse as a service's key or record safely, and what was understood round-trips."""

import contextlib
import json
from collections.abc import Iterator

from meshnet.features.services.definitions import records

COVERS = tuple(
    f"meshnet.features.services.definitions.records:{name}"
    for name in vars(records)
    if name.startswith(("parse_", "_parse_"))
)


def check(data: bytes) -> None:
    key, parsed = data.decode(errors="replace"), None
    with contextlib.suppress(ValueError):
        parsed = records.parse_key(key)
    assert parsed is None or records.format_key(*parsed) == key
    if (record := records.parse_record(data)) is not None:
        assert records.parse_record(records.pack_record(record)) == record._replace(ignored=())


def seeds() -> Iterator[bytes]:
    yield from (b"net/shop/web", b"//web@10.32.0.1", b"//web@fd00::1%x", b"//web@FD00::1")
    ports = [["tcp", 80, 8080], ["udp", 53, 53]]
    published = [["tcp", 8000, 80, ""], ["udp", 53, 53, "192.0.2.1"], ["tcp", 1, 1, ""]]
    for fields in (
        {"ports": ports, "select": [["name", "a"]], "check": "http:/", "publish": published},
        {"ports": ports, "affinity": True, "subnet": "10.32.5.0/24", "address": "10.32.5.1"},
        {"ports": [*ports, ["sctp", 1, 1], ["tcp", 0, True], 1], "check": "x", "declared": 1},
        {"ports": ports, "select": [["name", "\ud800"]]},
        {"ports": ports, "check": {"target": "https://a:1/", "timeout": "5s"}},
        {"ports": ports, "check": {"target": "HTTP", "timeout": ""}},
        [],
    ):
        yield json.dumps(fields).encode()
    yield b"[" * 5000
