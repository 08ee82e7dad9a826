"""Any key and value parse as a static DNS record safely, and what was understood round-trips."""

from collections.abc import Iterator

from meshnet.features.dns.static import StaticStore

COVERS = ("meshnet.features.dns.static:StaticStore.parse",)


def check(data: bytes) -> None:
    key, _, value = data.partition(b" ")
    if (record := StaticStore.parse(key.decode(errors="replace"), value)) is not None:
        assert StaticStore.parse(record.key, StaticStore.pack(record)) == record


def seeds() -> Iterator[bytes]:
    for key in (b"nas/192.0.2.1", b"nas/fd00::1", b"nas/fe80::1%a@b", b"NAS/::1", b"nas"):
        for name in (b'"NAS"', b'"other"', b'"\\ud800"', b"1"):
            yield b'%b {"name":%b,"since":1}' % (key, name)
    yield b" " + b"[" * 5000
