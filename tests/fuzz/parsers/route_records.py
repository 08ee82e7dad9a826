"""Any key and record parse as a subnet route safely, and what was understood round-trips."""

from collections.abc import Iterator

from meshnet.features.routes import model

COVERS = ("meshnet.features.routes.model:parse_route",)


def check(data: bytes) -> None:
    key, _, record = data.partition(b" ")
    if (route := model.parse_route(key.decode(errors="replace"), record)) is not None:
        assert model.parse_route(str(route.prefix), model.pack_route(route)) == route


def seeds() -> Iterator[bytes]:
    for prefix in (b"192.168.1.0/24", b"fd00::/64", b"fd00::%a@b/64", b"0.0.0.0/0"):
        for via in (b'["a","b"]', b"[[]]", b'["\\ud800"]', b'"a"'):
            yield b'%b {"via":%b,"masquerade":true}' % (prefix, via)
    yield b" " + b"[" * 5000
