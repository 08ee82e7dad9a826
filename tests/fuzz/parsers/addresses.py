"""Any string parses to a canonical address or raises a one-line ValueError or ConfigError.

The first byte selects the parser, including whether the port is optional.
"""

from collections.abc import Iterator
from types import SimpleNamespace

from fuzz.plan import Plan
from meshnet.aio.config import parse_advertise, parse_peer
from meshnet.core.sessions.trusted_subnets import TrustedSubnets, parse_subnet
from meshnet.core.topology.records import is_dialable
from meshnet.errors import ConfigError
from meshnet.ids import Endpoint, PeerName, join_host_port, split_host_port

COVERS = (
    "meshnet.ids:split_host_port",
    "meshnet.ids:Endpoint.of",
    "meshnet.ids:PeerName.parse",
    "meshnet.aio.config:parse_peer",
    "meshnet.aio.config:parse_advertise",
    "meshnet.core.sessions.trusted_subnets",
)

_PORTS = (None, 6783)


def check(data: bytes) -> None:
    plan = Plan(data)
    kind, text = plan.read_int() % 6, plan.read_rest().decode(errors="surrogateescape")
    try:
        _CHECKS[kind](text)
    except (ValueError, ConfigError) as error:
        assert str(error)
        assert "\n" not in str(error), "not one line"


def _check_host_port(text: str, default_port: int | None = None) -> None:
    host, port = split_host_port(text, default_port)
    assert 0 <= port < 65536
    assert host in text
    assert split_host_port(join_host_port(host, port), None) == (host, port)


def _check_host(text: str) -> None:
    _check_host_port(text, 6783)


def _check_peer(text: str) -> None:
    host, port = parse_peer(text)
    assert host
    assert 0 < port < 65536


def _check_advertise(text: str) -> None:
    if (endpoint := parse_advertise(text, 6783)) is None:
        _check_peer(text)
    else:
        assert is_dialable(endpoint)
        assert Endpoint.of(*endpoint) == endpoint


def _check_name(text: str) -> None:
    assert str(PeerName.parse(text)) == text.lower()


def _check_subnet(text: str) -> None:
    subnet = parse_subnet(text)
    inside = Endpoint.of(str(subnet.network_address), 1)
    # An IPv4-mapped IPv6 address is matched as IPv4.
    assert (inside in TrustedSubnets([subnet])) == (inside.is_ipv6 == (subnet.version == 6))
    pins = SimpleNamespace(permits=lambda _: False, pin=lambda _: False)
    diverted = TrustedSubnets([subnet], pins)
    assert inside not in diverted
    assert not diverted.pin(inside)
    assert PeerName(bytes(16)) not in TrustedSubnets([subnet])
    assert inside not in TrustedSubnets()


_CHECKS = (_check_host_port, _check_host, _check_peer, _check_advertise, _check_name, _check_subnet)


def seeds() -> Iterator[bytes]:
    texts = (
        *("", ":", ":6783", "host", "host:1", "host:", "host:0", "host:65536", "host:x", "a:b:c"),
        *("[::1]", "[::1]:1", "[::1]x", "[::1", "[]:1", "::1", "fe80::1%eth0", "[fe80::1%a]:1"),
        *("10.0.0.1", "10.0.0.1:1", "224.0.0.1", "0.0.0.0", "::ffff:10.0.0.1", "ff02::1", "::"),
        *("10.0.0.0/8", "10.0.0.1/8", "fd00::/8", "::ffff:0:0/96", "10.0.0.0", "10.0.0.0/33"),
        *(
            "00" * 16,
            "0F" * 16,
            "zz" * 16,
            " 0" * 16,
            "Zürich",
            "a\nb",
            "x" * 64,
            "host:1\n",
            "\ud800",
        ),
        *("host:" + "9" * 5000, "host:\u0663"),
        *(
            "a b",
            "-x",
            "300.1.1.1",
            "http://foo",
            "::1:6783",
            "fd00::2:1",
            "a_b.example.",
            "x" * 254,
        ),
    )
    for text in texts:
        for kind in range(len(_CHECKS)):
            yield bytes((kind,)) + text.encode(errors="surrogatepass")
