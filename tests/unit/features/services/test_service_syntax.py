"""The syntax of a service's options, and the resolution of the names that users type."""

from ipaddress import IPv4Address, ip_address, ip_network

import pytest

from meshnet.aio.config import DEFAULT_PORT
from meshnet.features.endpoints import ServiceSummary, match_services
from meshnet.features.services import syntax
from meshnet.features.services.model import Definition, PublishedPort, ServiceId, ServicePort


def test_all_options_are_parsed():
    definition = syntax.build_definition(
        ["80:8080, 53/UDP", " 53\r\n"],
        select=["tier=front", "service=web,tier=front"],
        check="HTTP:/Health?full=1",
        affinity=True,
        publish=["192.0.2.1:8000:80", "192.0.2.2:8000:80", "0.0.0.0:8000:53/udp", "80"],
    )
    assert definition == Definition(
        (ServicePort("tcp", 80, 8080), ServicePort("udp", 53, 53), ServicePort("tcp", 53, 53)),
        (("service", "web"), ("label:tier", "front")),
        "http:/Health?full=1",
        has_affinity=True,
        published=(
            PublishedPort("tcp", 8000, 80, IPv4Address("192.0.2.1")),
            PublishedPort("tcp", 8000, 80, IPv4Address("192.0.2.2")),
            PublishedPort("udp", 8000, 53),
            PublishedPort("tcp", 80, 80),
        ),
    )


def test_selecting_all_containers_differs_from_selecting_by_name():
    assert syntax.parse_selector(["kind=container"]) == (("kind", "container"),)
    assert syntax.parse_selector([]) == syntax.parse_selector("") == ()


REFUSED = {
    "ports": [
        *([], [""], "80,", "80,80:81", ["53/udp", "53:54/udp"], "80/sctp", "80/", "0", "65536"),
        *("80-90", "1:2:3", "http", "\N{ARABIC-INDIC DIGIT EIGHT}", "9" * 5000, ["80"] * 10**6),
        list(map(str, range(1, syntax.MAX_PORTS + 2))),
    ],
    "check": [
        *("udp", "tcp:0", "http:health", "http://a@b/", "https:", "http:/a b", "http:/a#b"),
        *("tcp:", "tcp:80/a", "http://:65536/", "http://a\r\nb/", "http://a..b/", "http://a:b/"),
        *("http:/a\r\nHost: b", "http:/a\nb", "http:/é", "http:/" + "a" * 255, "x" * 10**6),
    ],
    "publish": [
        *("8000:8080", "8000:80/udp", "8000:80/sctp", "[::1]:8000:80", ":::8000:80", "a:8000:80"),
        *("127.0.0.1:8000:80", "224.0.0.1:8000:80", f"{DEFAULT_PORT}:80", "1:2:3:80", [""]),
        *("8000:80,8000:80", "192.0.2.1:8000:80,8000:80", "8000:80,192.0.2.1:8000:80"),
    ],
    "select": [
        *("web", "kind=host", ["a=b", "a=c"], "a!=b", [""], "a=" + "b" * 10**6),
        [f"k{n}=v" for n in range(syntax.MAX_TERMS + 1)],
    ],
}


@pytest.mark.parametrize("option", REFUSED)
def test_what_cannot_be_obeyed_is_refused_in_one_short_line(option):
    for value in REFUSED[option]:
        with pytest.raises(ValueError, match=r"\A[^\r\n]{20,300}\Z"):
            syntax.build_definition(**{"ports": "80:8080", option: value})


def test_a_check_needs_a_tcp_port():
    assert syntax.build_definition("53/udp,53", check="tcp").check == "tcp"
    with pytest.raises(ValueError, match="TCP"):
        syntax.build_definition("53/udp", check="tcp")


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (("Web",), ServiceId("web")),
        (("web.Shop",), ServiceId("web", "shop")),
        (("web.shop", "shop"), ServiceId("web", "shop")),
        (("web.shop.front.1",), ServiceId("web", "shop", "front.1")),
        (("web.shop", "", "front"), ServiceId("web", "shop", "front")),
        (("web.front", "", "Front"), ServiceId("web", "", "front")),
    ],
)
def test_a_name_is_qualified_by_its_suffix_or_by_options(given, expected):
    assert syntax.parse_id(*given) == expected


@pytest.mark.parametrize(
    "given",
    [
        *[(name,) for name in ("", "a b", "a/b", "a" * 64, "tasks", "localhost", "web.", "-a")],
        *[("web.shop", "blog"), ("web.shop.a", "", "b"), ("web", "a/b"), ("web", "", "a\n")],
    ],
)
def test_an_invalid_or_contradictory_name_is_refused(given):
    with pytest.raises(ValueError, match=r"\A.*\Z"):
        syntax.parse_id(*given)


def test_a_vip_is_an_address_or_a_subnet():
    subnet = ip_network("10.32.5.0/24")
    assert syntax.parse_vip("net:10.32.5.0/24") == syntax.parse_vip("10.32.5.0/24") == subnet
    assert syntax.parse_vip("10.32.5.7") == ip_address("10.32.5.7")
    assert syntax.parse_vip("auto") is None
    for text in ("net:10.32.5.7", "net:auto", "", "web", "127.0.0.1", "1" * 1000, "1" * 10**6):
        with pytest.raises(ValueError, match=r"\A.{20,300}\Z"):
            syntax.parse_vip(text)


KEYS = ["//web", "a/shop/web", "b/shop/web", "a/blog/web", "shop//web", "a/blog/db", "c//db"]
CATALOG = {
    key: ServiceSummary(*ServiceId.from_key(key), (ip_address(f"10.0.0.{n}"),), (), ())
    for n, key in enumerate(KEYS)
}


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (("WEB",), ["//web"]),
        (("db",), ["a/blog/db", "c//db"]),
        (("web.blog",), ["a/blog/web"]),
        (("web", "Blog"), ["a/blog/web"]),
        (("web.shop",), ["a/shop/web", "b/shop/web"]),
        (("web.shop.b",), ["b/shop/web"]),
        (("web.shop", "", "b"), ["b/shop/web"]),
        (("web", "", "shop"), ["shop//web"]),
        (("db.c",), ["c//db"]),
        (("10.0.0.3",), ["a/blog/web"]),
        (("10.0.0.3", "shop"), []),
        (("web.nowhere",), []),
    ],
)
def test_names_and_vips_resolve_to_the_closest_services(query, expected):
    assert match_services(CATALOG, *query) == expected


@pytest.mark.parametrize("timeout", ["0", "99ms", "61s", "5h", "-1", "nan", "1e3"])
def test_an_invalid_check_timeout_is_refused(timeout):
    with pytest.raises(ValueError, match="timeout"):
        syntax.build_definition("80", check="tcp", check_timeout=timeout)


def test_a_check_timeout_needs_a_check():
    with pytest.raises(ValueError, match="timeout"):
        syntax.build_definition("80", check_timeout="5s")
