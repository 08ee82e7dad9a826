"""DNS resolution in containers, with dig, musl and glibc."""

from collections import Counter
from types import SimpleNamespace

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.naming import (
    RESOLV_CONF,
    UPSTREAM,
    Container,
    build_with_musl,
    find_skip_reason,
    parse_dig,
    start_upstream,
)
from netns.fixtures.tools import list_listening_sockets, wait_until
from support.view_failures import read_failed_lookups

pytestmark = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason())

FIFTY = sorted(f"192.168.5.{number}" for number in range(1, 51))
WITH_SOA = [("mesh.internal.", "SOA")]


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    """Yield a mesh with ``requester`` on the first host, and its query targets on the second."""
    with Site(tmp_path_factory.mktemp("n")) as site:
        start_upstream(site)
        # The exposure lets outside queries reach the DNS server's own access control.
        one, other = site.pair("--dns-upstream", UPSTREAM, "--expose-to", UPSTREAM)
        lab = SimpleNamespace(site=site, one=one, other=other)
        lab.requester = Container(site).attach(one, "client")
        lab.web = Container(site).attach(other, "Web", "a.b.shop")
        lab.old = Container(site).attach(other, "old", addresses=["10.32.7.7"])
        other.call_api("POST", "dns/add", name="six", targets=["fd00::6"])
        other.call_api("POST", "dns/add", name="fifty", targets=FIFTY)
        wait_until(
            lambda: lab.requester.resolve("fifty") and lab.requester.resolve("old"),
            10,
            "the records",
        )
        program = build_with_musl(site.directory)
        lab.musl = lambda *args, at=lab.requester: sorted(at.run(program, *args).stdout.split())
        yield lab


def test_containers_and_hosts_are_reachable_by_unqualified_name(two):
    for name, address in (("web", two.web.address), ("host-2", two.other.address())):
        assert f"({address})" in two.requester.run("ping", "-4", "-c1", "-w5", name).stdout
    assert two.web.run("ping", "-6", "-c1", "-w5", "client").returncode == 0
    assert two.requester.warnings == []
    assert two.one.troubles() == two.other.troubles() == {}


@pytest.mark.parametrize("name", ["web.mesh.internal", "a.b.shop.mesh.internal", "web"])
@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
def test_a_and_aaaa_for_qualified_multi_label_and_bare_names(two, name, transport):
    for type_, address in zip(("A", "AAAA"), two.web.addresses, strict=True):
        response = two.requester.dig(transport, name, type_)
        assert (response.status, response.answers, "aa" in response.flags) == (
            "NOERROR",
            [address],
            True,
        )
    assert two.musl(name) == sorted(two.web.addresses)


def test_server_listens_on_ipv6(two):
    server = two.one.report()["dns"]["listen"][1].removesuffix("]:53").removeprefix("[")
    assert two.requester.dig(f"@{server}", "web").answers == [two.web.address]


def test_ptr_records_preserve_letter_case(two):
    cases = [(address, "Web") for address in two.web.addresses]
    for address, name in (*cases, (two.other.address(), "host-2"), (FIFTY[0], "fifty")):
        assert two.requester.dig("-x", address).answers[0] == f"{name}.mesh.internal."
        assert two.musl("-x", address)[0].endswith(".mesh.internal")
    assert two.musl("-x", "10.32.7.7") == ["old.mesh.internal"]


@pytest.mark.parametrize(
    ("name", "type_", "by_musl"),
    [("old", "AAAA", ["10.32.7.7"]), ("six", "A", ["fd00::6"]), ("b.shop", "A", ["none"])],
)
def test_missing_record_type_is_nodata_so_musl_uses_the_other_family(two, name, type_, by_musl):
    for each in (type_, "MX", "SRV"):
        response = two.requester.dig(f"{name}.mesh.internal", each)
        assert (response.status, response.answers, response.authority) == ("NOERROR", [], WITH_SOA)
    assert two.musl(f"{name}.mesh.internal.") == by_musl


@pytest.mark.parametrize("name", ["nobody", "x.web", "in*valid"])
def test_unknown_name_is_nxdomain_with_an_soa(two, name):
    response = two.requester.dig(f"{name}.mesh.internal")
    assert (response.status, response.authority) == ("NXDOMAIN", WITH_SOA)
    assert two.musl(f"{name}.mesh.internal") == ["none"]


@pytest.mark.parametrize(
    "name", ["WEB.MESH.INTERNAL.", "wEb.MeSh.internal.", "A.b.SHOP.mesh.Internal."]
)
def test_lookup_is_case_insensitive_and_echoes_the_query_case(two, name):
    response = two.requester.dig(name)
    assert (response.answers, response.owners) == ([two.web.address], {name})
    assert two.musl(name) == sorted(two.web.addresses)


@pytest.mark.parametrize(
    ("size", "max_bytes"), [("+noedns", 512), ("+bufsize=512", 512), ("+bufsize=700", 700)]
)
def test_large_response_is_truncated_and_complete_over_tcp(two, size, max_bytes):
    truncated = two.requester.dig(size, "+ignore", "fifty.mesh.internal")
    assert "tc" in truncated.flags
    assert max_bytes - 16 < truncated.size <= max_bytes
    complete = two.requester.dig(size, "fifty.mesh.internal")
    assert (sorted(complete.answers), complete.was_tcp) == (FIFTY, True)


def test_large_response_fits_with_edns_and_is_usable_by_musl(two):
    for size in (900, 1232, 4096):
        response = two.requester.dig(f"+bufsize={size}", "fifty.mesh.internal")
        assert (sorted(response.answers), response.was_tcp) == (FIFTY, False)
    # Before 1.2.4, musl is limited to 512 bytes without TCP; later versions keep 48 addresses.
    for name in ("fifty", "FIFTY.mesh.internal", "fifty.mesh.internal."):
        assert len(set(two.musl(name)) & set(FIFTY)) >= 29
    assert (
        len(set(two.requester.run("getent", "ahostsv4", "fifty").stdout.split()) & set(FIFTY)) == 50
    )


def test_external_names_are_forwarded_upstream(two):
    assert two.requester.dig("example.com", "MX").answers == ["1 www.example.com."]
    assert two.requester.dig("-x", "198.51.100.7").answers == ["www.example.com."]
    assert two.requester.dig("nobody.example.com").status == "NXDOMAIN"
    long = two.requester.dig("+noedns", "long.example.com", "TXT")
    assert (long.answers[0].count("x"), long.was_tcp) == (2000, True)
    assert two.musl("www.example.com") == ["198.51.100.7", "2001:db8::7"]
    assert two.musl("wiki") == ["198.51.100.8"]
    assert two.requester.dig("-x", "10.32.7.8").authority == [("7.32.10.in-addr.arpa.", "SOA")]


def test_search_list_resolves_every_name_with_ndots_5(two):
    pod = Container(two.site, RESOLV_CONF + "options ndots:5\n").attach(two.one)
    for name, address in [
        ("www.example.com", "198.51.100.7"),
        ("wiki", "198.51.100.8"),
        ("a.b.shop", two.web.address),
        ("web.mesh.internal", two.web.address),
    ]:
        assert address in two.musl(name, at=pod)
        assert pod.dig("+search", name).answers == [address]
        assert address in pod.run("getent", "ahostsv4", name).stdout


@pytest.mark.parametrize("ndots", [1, 5])
def test_the_live_view_has_each_failed_look_up_once_and_no_search_list_miss(two, ndots):
    # Other tests leave failures under the addresses that IPAM reuses.
    pod = Container(two.site, RESOLV_CONF + f"options ndots:{ndots}\n")
    pod.attach(two.one, addresses=[f"10.32.7.{100 + ndots}"])
    for name in ("www.example.com", "wiki", "web.mesh.internal", "old", "six"):
        assert two.musl(name, at=pod) != ["none"]
        assert pod.run("getent", "hosts", name).returncode == 0
    assert pod.run("getent", "ahosts", "a.b.shop").returncode == 0
    pod.dig("-x", "10.32.7.8")
    by_musl, by_glibc = (
        ("m1", "m2.example.com", "m3.mesh.internal"),
        ("g1", "g2.shop.mesh.internal"),
    )
    for name in by_musl:
        assert two.musl(name, at=pod) == ["none"]
    for name in by_glibc:
        assert pod.run("getent", "ahosts", name).returncode
    pod.dig("+tcp", "last.example.com")

    def read():
        return read_failed_lookups(two.one.api, pod.address)

    wait_until(lambda: ("last.example.com", "NXDOMAIN") in read(), 30, "the last failure")
    assert read() == {(name, "NXDOMAIN"): 1 for name in (*by_musl, *by_glibc, "last.example.com")}


def test_queries_from_outside_the_mesh_and_host_are_refused(two):
    server, external = two.one.address(), two.site.underlay.hosts[2]
    external.ip(f"route add {server} via {Underlay.ipv4(1)}")
    for namespace, source, status in (
        (two.one.namespace, Underlay.ipv4(1), "NOERROR"),
        (two.other.namespace, two.other.address(), "NOERROR"),
        (external, UPSTREAM, "REFUSED"),
    ):
        for args in (["web"], ["+tcp", "www.example.com"]):
            assert (
                parse_dig(namespace.run("dig", "-b", source, f"@{server}", *args).stdout).status
                == status
            )


def test_shared_name_round_robins_over_running_containers_of_all_hosts(two):
    running = []
    for host in (two.one, two.other, two.other, two.one, two.other):
        running.append(Container(two.site).attach(host, "pool"))
        if len(running) > 3:
            running.pop(0).stop()
        expected = sorted(each.address for each in running)
        for client in (two.requester, two.web):
            wait_until(lambda a=client, e=expected: a.resolve("pool") == e, 5, "the running set")
    firsts = Counter(two.requester.dig("pool").answers[0] for _ in range(6))
    assert firsts == dict.fromkeys(expected, 2)


def test_reused_address_has_only_its_new_names(two):
    for name in ("first", "second", "first"):
        holder = Container(two.site).attach(two.other, name, addresses=["10.32.7.9"])
        assert two.other.run_cli("dns", "add", "also", name).stdout == "10.32.7.9\n"
        names = [f"{name}.mesh.internal.", "also.mesh.internal."]
        wait_until(
            lambda n=names: two.requester.dig("-x", "10.32.7.9").answers == n, 5, "the PTR records"
        )
        holder.stop()
        wait_until(
            lambda n=name: not two.requester.resolve(n) + two.requester.resolve("also"),
            5,
            "removal",
        )
        wait_until(lambda: "10.32.7.9" not in two.other.get_allocations(), 5, "the release")


def test_container_alias_can_be_removed_only_on_its_host(two):
    two.other.call_api("POST", "dns/add", name="WWW", targets=[str(two.web.pid)])
    wait_until(lambda: two.requester.resolve("www"), 5, "the name")
    two.web.attach(two.other, "Web", "a.b.shop")
    warning = two.one.run_cli("dns", "remove", "www").stderr
    assert two.web.address in warning
    assert "host-2" in warning
    assert two.other.run_cli("dns", "remove", "www").stdout.split() == two.web.addresses
    wait_until(lambda: not two.requester.resolve("www"), 5, "removal of the name")
    assert two.requester.resolve("web") == [two.web.address]


def test_no_dns_keeps_resolv_conf_and_detach_restores_it(two):
    own = Container(two.site)
    assert two.one.run_cli("attach", own.pid, "--no-dns", "--name", "own").stderr == ""
    assert own.attach(two.one).file.read_text() == RESOLV_CONF
    wait_until(lambda: two.requester.resolve("own") == [own.address], 5, "its name")
    assert own.attach(two.one, dns=True).resolve("web") == [two.web.address]
    two.one.run_cli("detach", own.pid)
    assert own.file.read_text() == RESOLV_CONF
    warning = two.one.run_cli("attach", two.site.box().pid).stderr
    assert "resolv.conf" in warning
    assert two.one.address() in warning


def test_names_of_a_killed_node_are_withdrawn_until_it_restarts(site):
    one, other = site.pair("--dns-domain", "cluster.test.")
    client, web = Container(site).attach(one), Container(site).attach(other, "web")

    def resolve(container, name):
        return container.dig(f"{name}.cluster.test").answers

    wait_until(lambda: resolve(client, "web") == [web.address], 5, "the name")
    assert "search cluster.test corp.example\n" in client.file.read_text()
    other.kill()
    wait_until(
        lambda: not resolve(client, "web") + resolve(client, "host-2"), 3, "their withdrawal"
    )
    assert "meshnet explain host-2" in one.run_cli("dns", "lookup", "web").stderr
    failure = "host-2.cluster.test", "NXDOMAIN"
    wait_until(lambda: failure in read_failed_lookups(one.api, client.address), 30, "the failure")
    other.start()
    wait_until(lambda: resolve(client, "web") == [web.address], 10, "the name again")
    wait_until(lambda: other.report()["dns"]["listen"], 5, "the restarted DNS server")
    wait_until(lambda: resolve(web, "host-1") == [one.address()], 5, "the other host's name")


def test_node_with_no_dns_attaches_containers_and_restores_resolv_conf(site):
    host = site.host(1, *AUTO)
    early = Container(site).attach(host)
    assert early.resolve("host-1") == [host.address()]
    host.stop()
    host = site.host(1, *AUTO, "--no-dns")
    late = Container(site).attach(host, "late")
    assert (late.warnings, late.file.read_text()) == ([], RESOLV_CONF)
    assert late.box.reaches(early.address)
    wait_until(lambda: early.file.read_text() == RESOLV_CONF, 10, "the original resolv.conf")
    assert ":53 " not in list_listening_sockets(host.namespace)


def test_statically_addressed_node_binds_port_53_only_on_first_use(site):
    new, old = (
        site.host(1, *AUTO),
        site.host(2, "--bridge", "meshbr0", "--address", "10.32.0.2/12", target=1),
    )
    client = Container(site).attach(new)
    wait_until(lambda: client.resolve("host-2") == ["10.32.0.2"], 10, "its name")
    wait_until(lambda: "10.32.0.2" in old.get_allocations(), 10, "the claim of its static address")
    assert ":53 " not in list_listening_sockets(old.namespace)
    assert "--dns-listen :53" in old.run_cli("status", "-v").stdout
    assert Container(site).attach(old).resolve("host-1") == [new.address()]


def test_port_53_conflict_names_the_process_and_does_not_block_attach(site):
    start_upstream(site)
    host = site.host(3, *AUTO)
    assert "dnsmasq" in host.trouble("dns-not-listening")["text"]
    assert host.run_cli("status").stdout.count("dnsmasq") == 1
    web = Container(site).attach(host)
    assert (web.file.read_text(), len(web.warnings)) == (RESOLV_CONF, 1)
    assert web.box.reaches(host.address())
