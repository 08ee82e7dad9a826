"""Any text is a service's options that round-trip, or is refused with one printable line."""

from collections.abc import Iterator

from meshnet.containers.selectors import format_selector
from meshnet.features.services import syntax
from meshnet.features.services.model import ServiceId

COVERS = ("meshnet.features.services.syntax",)

# The name, project, network, VIP, ports, selector, check, published ports and check timeout.
_VALID = ("web.shop", "", "front", "auto", "80:8080,53/udp", "a=b", "http:/", "192.0.2.1:81:80", "")
_VARIANTS = (
    ("a b", "tasks", "web.front", "web.shop.back"),
    ("blog", "a/b"),
    ("",),
    ("10.0.0.1", "net:10.0.0.0/24", "net:10.0.0.1", "1" * 200),
    ("", "1:2:3", "1,1", "1/sctp", "1-2", "x", "0", "53/udp", "1," * 40, "1" * 3000),
    ("", "kind=host", "kind=container", "a", ",".join(f"k{n}=v" for n in range(9))),
    ("", "tcp", "tcp:1", "https://a:1", "http://@/", "udp", "http:/a b", "http:/" + "a" * 255),
    ("", "1:1", "6783:80", "80,80", "::", "1:2:3:4", "x:1:80", "127.0.0.1:1:80", "224.0.0.1:1:80"),
    ("2", "100ms", "1.234s", "99ms", "61", "x", "1" * 400),
)


def check(data: bytes) -> None:
    fields = [*data.decode(errors="replace").split("|"), *[""] * len(_VALID)]
    name, project, network, vip, ports, select, health_check, publish, timeout, *_ = fields
    try:
        id_ = syntax.parse_id(name, project, network)
        syntax.parse_vip(vip)
        parsed = syntax.build_definition(
            ports, select=select, check=health_check, publish=publish, check_timeout=timeout
        )
    except ValueError as error:
        message = str(error)
    else:
        assert ServiceId.from_key(id_.key) == id_
        assert parsed == syntax.build_definition(
            ",".join(map(syntax.format_port, parsed.ports)),
            select=format_selector(parsed.selector) if parsed.selector else "",
            check=parsed.check,
            check_timeout=syntax.format_check_timeout(parsed.check_timeout_ms),
            publish=",".join(map(syntax.format_published, parsed.published)),
        )
        return
    assert message.isprintable()


def seeds() -> Iterator[bytes]:
    yield "|".join(_VALID).encode()
    for at, variants in enumerate(_VARIANTS):
        yield from ("|".join((*_VALID[:at], v, *_VALID[at + 1 :])).encode() for v in variants)
