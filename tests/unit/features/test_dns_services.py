"""What the DNS server answers for services: VIPs, backends, SRV and PTR records, and scopes."""

from ipaddress import ip_address

import dns.flags
import dns.message
import dns.rcode
import dns.reversename
import pytest

from meshnet.features.dns.changes import (
    parse_change,
)
from meshnet.features.dns.server.zone import Deferred
from support.names import build_entry, build_zone, dump_state

PORTS = (False, 80, 8080), (True, 53, 5353)


def service(key, number, *unadvertised, twins=()):
    network, project, name = key.split("/")
    fields = {"key": key, "project": project, "network": network, "ports": PORTS}
    fields["unadvertised"] = [ip_address(each).packed.hex() for each in unadvertised]
    addresses = f"10.32.1.{number}", *twins
    return {key: build_entry(name, *addresses, kind="service", must_be_held=False, **fields)}


def container(names, number, of="", is_ready=True, ports=(), **fields):
    memberships = {"memberships": [[of, is_ready, ports]]} if of else {}
    return build_entry(names, f"10.32.0.{number}", **memberships, **fields)


class Server:
    def __init__(self, services, *containers):
        self.zone, self.index = build_zone(*containers)
        self.apply("listed", ["", services])

    def apply(self, *change):
        self.index.apply(parse_change(*change))
        self.zone.clear_cache()

    def ask(self, name, type_="A", client="", **options):
        name = name if name.endswith(".") else f"{name}.mesh.internal"
        message = dns.message.make_query(name, type_).to_wire()
        response = self.zone.answer(message, client=client and f"10.32.0.{client}", **options)
        return dns.message.from_wire(response) if isinstance(response, bytes) else response

    def read(self, name, type_="A", client=""):
        """Return the records as text, or None for NXDOMAIN."""
        response = self.ask(name, type_, client)
        if response.rcode() == dns.rcode.NXDOMAIN:
            return None
        return sorted(str(record) for each in response.answer for record in each)

    def resolve(self, name, client=""):
        """Return the last octets of a name's IPv4 addresses, or None for NXDOMAIN."""
        found = self.read(name, "A", client)
        return found and sorted(ip_address(each).packed[-1] for each in found)


@pytest.fixture
def server():
    return Server(
        service("//web", 200, "10.32.1.201", twins=["fd00::200"]),
        container("web", 1, "//web"),
        container("other", 2, "//web", ports=[[False, 80, 9090], [False, 81, 81]]),
        build_entry("web", "10.32.0.3", "fd00::3", memberships=[["//web", False, []]]),
        container("web", 4),
    )


def test_name_gives_only_the_advertised_vips_even_without_backends(server):
    for _ in range(2):
        assert server.resolve("web") == server.resolve("WEB.") == [200]
        assert server.read("web", "AAAA") == ["fd00::200"]
        assert server.read("web", "MX") == []
        server.apply("reachable", [])
    assert server.resolve("tasks.web") is None


@pytest.mark.parametrize(
    ("backends", "types"),
    [
        ([], {"A", "AAAA"}),
        (["10.32.0.1"], {"A"}),
        (["fd00::1"], {"AAAA"}),
        (["10.32.0.1", "fd00::1"], {"A", "AAAA"}),
    ],
)
def test_name_gives_nodata_for_an_ip_version_that_no_backend_has(backends, types):
    server = Server(service("//web", 200, twins=["fd00::200"]))
    entries = {
        each: build_entry("x", each, memberships=[["//web", False, []]]) for each in backends
    }
    server.apply("listed", ["two", entries])  # That host is unreachable.
    for type_, vip in {"A": "10.32.1.200", "AAAA": "fd00::200"}.items():
        assert server.read("web", type_) == ([vip] if type_ in types else [])
    assert {each.rdtype.name for each in server.ask("web", "SRV").additional} == types
    server.apply("listed", ["two", dict.fromkeys(entries)])
    assert (server.resolve("web"), server.read("web", "AAAA")) == ([200], ["fd00::200"])


def test_name_exists_even_if_no_vip_has_the_ip_version_of_the_backends():
    backend = build_entry("x", "fd00::1", memberships=[["//web", True, []]])
    server = Server(service("//web", 200), backend)
    assert server.read("web") == server.read("web", "AAAA") == []


def test_containers_regain_the_name_of_a_removed_service(server):
    server.apply("listed", ["", {"//web": None}])
    assert (server.resolve("web"), server.resolve("tasks.web")) == ([1, 3, 4], None)
    server.apply("listed", ["one", dict.fromkeys("0123")])
    assert dump_state(server.index) == dump_state(build_zone()[1])


def test_tasks_gives_the_ready_backends_and_restarting_hosts_only_as_a_last_resort(server):
    remote = build_entry("web", "10.32.1.9", memberships=[["//web", True, []]])
    server.apply("listed", ["two", {"a": remote}])
    assert server.resolve("tasks.web") == [1, 2]
    server.apply("reachable", ["one", "two"])
    assert server.resolve("tasks.web") == [1, 2, 9]
    server.apply("restarting", ["two"])
    assert server.resolve("tasks.web") == [1, 2]
    server.apply("listed", ["one", dict.fromkeys("01")])
    assert server.resolve("tasks.web") == [9]


def test_all_tasks_includes_unready_backends_but_no_unreachable_ones(server):
    remote = build_entry("web", "10.32.1.9", memberships=[["//web", True, []]])
    server.apply("listed", ["two", {"a": remote}])
    assert server.resolve("all.tasks.web") == [1, 2, 3]


def test_compose_service_has_tasks_without_a_vip():
    states = enumerate(("", "healthy", "starting", "unhealthy"), 1)
    replicas = (container("es", number, project="shop", health=each) for number, each in states)
    server = Server({}, *replicas, container("es", 5, project="blog", health="starting"))
    assert server.resolve("tasks.es", 3) == server.resolve("tasks.es.shop", 5) == [1, 2]
    assert server.resolve("all.tasks.es", 3) == [1, 2, 3, 4]
    assert (server.resolve("tasks.es", 5), server.resolve("all.tasks.es", 5)) == (None, [5])


def test_existing_name_takes_precedence_over_tasks(server):
    server.apply("listed", ["one", {"new": container("tasks", 7, project="web")}])
    assert (server.resolve("tasks.web"), server.read("tasks.web", "SRV")) == ([7], [])


@pytest.mark.parametrize(
    ("name", "ports"),
    [
        ("_80._tcp.web", [80]),
        ("_HTTP._tcp.web", [80]),
        ("_domain._udp.web", [53]),
        ("web", [53, 80]),
    ],
)
def test_srv_records_name_the_service_and_add_its_addresses(server, name, ports):
    assert server.read(name, "SRV") == [f"0 1 {port} web.mesh.internal." for port in ports]
    assert [each.to_text() for each in server.ask(name, "SRV").additional] == [
        "web.mesh.internal. 1 IN A 10.32.1.200",
        "web.mesh.internal. 1 IN AAAA fd00::200",
    ]


def test_srv_records_of_tasks_have_each_backends_port_and_a_name_that_resolves(server):
    response = server.ask("_http._tcp.tasks.web", "SRV")
    found = {each.port: server.resolve(str(each.target)) for each in response.answer[0]}
    assert found == {8080: [1], 9090: [2]}
    for each in response.additional:
        assert server.read(str(each.name)) == [str(each[0])]
    assert len(response.additional) == 2
    assert sorted(r.port for r in server.ask("tasks.web", "SRV").answer[0]) == [5353, 8080, 9090]


def test_names_above_srv_records_exist_and_others_do_not(server):
    for name in ("_tcp.web", "_udp.tasks.web"):
        assert server.read(name) == server.read(name, "SRV") == []
    assert server.read("_80._tcp.web") == server.read("10-32-0-1.tasks.web", "SRV") == []
    absent = "_80._udp.web _8080._tcp.web _https._tcp.web _tcp.other x.web tasks.other tasks"
    for name in (*absent.split(), "10-32-0-3.tasks.web", "web.com", "_81._tcp.tasks.web"):
        assert server.read(name) is server.read(name, "SRV") is None, name


@pytest.mark.parametrize("count", [7, 9, 250])
def test_srv_response_is_truncated_only_if_answers_are_omitted(count):
    backends = (container("", number, "//web") for number in range(1, count + 1))
    server = Server(service("//web", 200), *backends)
    response = server.ask("_80._tcp.tasks.web", "SRV")
    assert bool(response.flags & dns.flags.TC) == (len(response.answer[0]) < count) == (count > 7)
    assert len(response.wire) <= 512
    whole = server.ask("tasks.web", "SRV", over_tcp=True)
    assert len(whole.answer[0]) == 2 * count
    assert whole.additional
    for each in whole.additional:
        assert each.name[0].decode().replace("-", ".") == str(each[0])


def test_every_vip_has_a_pointer_record(server):
    server.apply("listed", ["", service("live/shop/web", 210)])
    names = {"10.32.1.200": "web", "10.32.1.201": "web", "fd00::200": "web"}
    for address, name in (names | {"10.32.1.210": "web.shop.live"}).items():
        reverse = str(dns.reversename.from_address(address))
        assert server.read(reverse, "PTR") == [f"{name}.mesh.internal."]


def test_host_that_cannot_balance_answers_with_the_backends(server):
    server.apply("balancing", None)
    assert server.ask("web").is_optional
    assert server.resolve("other") == [2]
    server.apply("balancing", False)
    assert server.resolve("web") == [1, 2]
    assert server.read("_80._tcp.web", "SRV") == server.read("_80._tcp.tasks.web", "SRV")
    server.apply("balancing", True)
    assert server.resolve("web") == [200]


def test_service_without_a_vip_resolves_to_its_backends(server):
    (without := service("//web", 200))["//web"][2].clear()
    server.apply("listed", ["", without])
    assert server.resolve("web") == [1, 2]


def test_each_project_resolves_its_own_service_or_containers():
    server = Server(
        service("mesh/shop/web", 201) | service("/blog/web", 202),
        container("web", 1, "mesh/shop/web", project="shop", network="mesh"),
        container("web", 2, "/blog/web", project="blog", network="mesh"),
        container("web", 3, project="wiki", network="mesh"),
    )
    assert server.resolve("web") == [3, 201, 202]
    for _ in range(2):
        assert [server.resolve("web", client) for client in (1, 2, 3)] == [[201], [202], [3]]
        assert [server.resolve("tasks.web", client) for client in (1, 2, 3)] == [[1], [2], [3]]
        qualified = "web.shop", "web.shop.mesh", "web.blog", "web.wiki", "tasks.web.blog"
        assert [server.resolve(each, 1) for each in qualified] == [[201], [201], [202], [3], [2]]
        assert server.read("_80._tcp.web", "SRV", 1) == ["0 1 80 web.shop.mesh.mesh.internal."]
        server.apply("listed", ["", service("//web", 200)])
    assert server.resolve("web") == [200]


def test_service_resolves_only_on_its_network_unless_it_has_none():
    server = Server(
        service("live/shop/web", 201) | service("/shop/api", 202),
        container("web", 1, "live/shop/web", project="shop", network="live"),
        container("api", 2, "/shop/api", project="shop", network="live"),
        container("proxy", 3, project="edge", network="live"),
        container("app", 4, project="shop", network="test"),
        container("app", 5, network="test"),
    )
    assert (server.resolve("web", 3), server.resolve("tasks.web", 3)) == ([201], [1])
    for client in (4, 5):
        for name in ("web", "tasks.web", "all.tasks.web", "10-32-0-1.tasks.web", "_80._tcp.web"):
            assert server.read(name, "A", client) is server.read(name, "SRV", client) is None
        assert (server.resolve("web.live", client), server.resolve("api", client)) == ([201], [202])


def test_names_of_a_service_on_the_clients_network_need_no_domain():
    server = Server(
        service("live//web", 201) | service("live//idle", 202),
        container("web", 1, "live//web", network="live"),
    )
    expected = {"web.live.": [201], "tasks.web.": [1], "tasks.web.live.": [1], "tasks.idle.": None}
    assert {name: server.resolve(name, 1) for name in expected} == expected
    for name in ("_80._tcp.web.", "_80._tcp.web.live."):
        assert server.read(name, "SRV", 1) == ["0 1 80 web.live.mesh.internal."]


def test_service_of_another_scope_replaces_only_the_containers_that_it_selects():
    server = Server(
        service("//web", 200),
        container("web", 1, "//web", project="shop", network="mesh"),
        container("web", 2, "//api", project="blog", network="mesh"),
        container("web", 3, network="mesh"),
        container("app", 4, project="shop", network="mesh"),
    )
    server.apply("listed", ["", service("//api", 201)])
    assert [server.resolve("web", client) for client in (4, 2, 3)] == [[200], [2], [200]]
    fields = {"kind": "stopped", "must_be_held": False, "network": "mesh", "since": 1}
    selected = build_entry("web", project="shop", memberships=[["//web", True, []]], **fields)
    server.apply("listed", ["one", {"0": selected}])
    assert (server.resolve("web", 4), server.resolve("tasks.web", 4)) == ([200], None)
    server.apply("listed", ["one", {"0": build_entry("web", project="shop", **fields)}])
    assert server.resolve("web", 4) is None


def test_query_waits_for_an_expected_service_of_the_clients_project():
    server = Server(
        service("/blog/web", 202),
        container("web", 1, project="shop"),
        container("app", 2, project="blog"),
    )
    server.apply("expected", [["web", "shop"]])
    for name in ("web", "web.", "tasks.web", "_80._tcp.web.shop"):
        assert isinstance(waiting := server.ask(name, client=1), Deferred)
        assert waiting.is_optional
    assert (server.resolve("web", 2), server.resolve("app", 1)) == ([202], [2])
    assert str(server.ask("web", client=1, is_final=True).answer[0][0]) == "10.32.0.1"
    server.apply("listed", ["", service("/shop/web", 201)])
    assert server.resolve("web", 1) == [201]


def test_name_is_not_denied_while_the_node_synchronises(server):
    server.apply("syncing", True)
    assert server.resolve("web") == [200]
    assert isinstance(server.ask("api"), Deferred)
    assert isinstance(server.ask("_80._tcp.api", "SRV"), Deferred)
