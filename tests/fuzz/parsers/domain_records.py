"""Any key and record parse as a forwarded domain safely, and what was understood round-trips."""

from collections.abc import Iterator

from meshnet.features.dns.domains import DomainTable, pack_record

COVERS = ("meshnet.features.dns.domains:parse_servers",)


def check(data: bytes) -> None:
    packed_key, _, record = data.partition(b" ")
    key, table, copy = packed_key.decode(errors="replace"), DomainTable(), DomainTable()
    table.update({key: record})
    for servers in table.servers.values():
        copy.update({key: pack_record(servers)})
    assert copy.servers == table.servers


def seeds() -> Iterator[bytes]:
    for domain in (b"office.example", b"Office.example.", b"10.0.0.0/8", b"localhost", b"-"):
        for servers in (b'["10.1.0.53","[fd00::1]:5353"]', b'["::1"]', b'["a"]', b"[1]", b"[]"):
            yield b'domain:%b {"servers":%b}' % (domain, servers)
    yield b"domain:a " + b"[" * 5000
