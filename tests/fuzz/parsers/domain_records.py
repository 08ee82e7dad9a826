"""Any key and record parse as a forwarded domain safely, and what was understood round-trips."""

from collections.abc import Iterator

from meshnet.features.dns.domains import DomainStore

COVERS = ("meshnet.features.dns.domains:parse_servers",)


def check(data: bytes) -> None:
    name, _, record = data.partition(b" ")
    domain = name.decode(errors="replace")
    if DomainStore.is_valid_name(domain) and (servers := DomainStore.parse(domain, record)):
        assert DomainStore.parse(domain, DomainStore.pack(servers)) == servers


def seeds() -> Iterator[bytes]:
    for domain in (b"office.example", b"Office.example.", b"10.0.0.0/8", b"localhost", b"-"):
        for servers in (b'["10.1.0.53","[fd00::1]:5353"]', b'["::1"]', b'["a"]', b"[1]", b"[]"):
            yield b'%b {"servers":%b}' % (domain, servers)
    yield b"a " + b"[" * 5000
