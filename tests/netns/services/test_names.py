"""A service in the DNS servers of real nodes, in `meshnet ps` and in the live view."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import dns.message
import pytest

from meshnet.cli.lab.hosts import terminate
from netns.fixtures.attaching import Site
from netns.fixtures.naming import Container, build_with_musl, find_skip_reason
from netns.fixtures.services import Backend, query_tcp
from netns.fixtures.tools import udp_socket, wait_until
from support.view_client import run_view

pytestmark = pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason())


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Yield a mesh with a client on one host, and the backend of the service `web` on the other."""
    with Site(tmp_path_factory.mktemp("s")) as site:
        one, other = site.pair()
        client, web = Container(site).attach(one, "client"), Container(site).attach(other, "web")
        site.enter_context(Backend(web.box, "web"))
        other.call_api("POST", "services/create", name="web", ports=["80:8080"])
        wait_until(lambda: client.resolve("tasks.web") == [web.address], 60, "the backend")
        [row] = (row for row in one.call_api("GET", "endpoints") if row["kind"] == "service")
        yield SimpleNamespace(site=site, one=one, client=client, web=web, vips=row["addresses"])


def test_dig_musl_and_the_commands_agree(lab):
    program, vip = build_with_musl(lab.site.directory), lab.vips[0]
    assert sorted(lab.client.run(program, "web").stdout.split()) == sorted(lab.vips)
    assert lab.client.run(program, "-x", vip).stdout.split() == ["web.mesh.internal"]
    assert lab.client.dig("SRV", "_http._tcp.web.mesh.internal").answers == [
        "0 1 80 web.mesh.internal."
    ]
    [record] = lab.client.dig("SRV", "_80._tcp.tasks.web.mesh.internal").answers
    _, _, port, target = record.split()
    assert (port, lab.client.dig(target).answers) == ("8080", [lab.web.address])
    assert lab.one.run_cli("dns", "lookup", "web").stdout.split() == lab.vips
    assert vip in lab.one.run_cli("dns", "list").stdout
    listing = lab.one.run_cli("ps").stdout
    assert all(each in listing for each in (vip, "web:ready"))


def test_live_view_attributes_a_connection_to_the_backend_and_shows_no_vip(lab):
    def has_flows(state):
        query_tcp(lab.client.box, lab.vips[0])
        return {("client", "web", "tcp", 8080), ("client", "web", "icmp", 0)} <= set(state.flows())

    pingers = [lab.client.box.start("ping", "-i0.1", a) for a in (*lab.vips, lab.web.address)]
    try:
        with run_view(lab.one.api) as view:
            state = view.wait_for(has_flows, "the flows")
    finally:
        terminate(pingers)
    assert {thing["kind"] for thing in state.named("things").values()} <= {"process", "host"}


@pytest.mark.parametrize("can_balance", [True, False])
def test_answer_never_changes_while_the_node_restarts(lab, can_balance):
    host, client, expected = lab.one, lab.client.box, lab.vips[0]
    if not can_balance:  # A host with a static address has no bridge.
        host = lab.site.host(3, "--address", "10.40.0.3/12", "--dns-listen", ":53", target=1)
        client, expected = host.namespace, lab.web.address
        wait_until(lambda: host.report()["services"].get("error"), 60, "the balancer's error")
    done, answers = threading.Event(), []

    def query_continuously(udp):
        query = dns.message.make_query("web.mesh.internal", "A").to_wire()
        while not done.wait(0.005):
            with contextlib.suppress(OSError):
                udp.send(query)
                response = dns.message.from_wire(udp.recv(512))
                answers.append(tuple(str(r) for each in response.answer for r in each))

    def wait_for_answers():
        count = len(answers) + 20
        wait_until(lambda: len(answers) >= count, 60, "more responses")

    with udp_socket(client) as udp, ThreadPoolExecutor() as pool:
        udp.settimeout(0.05)
        udp.connect((host.address(), 53))
        querying = pool.submit(query_continuously, udp)
        try:
            wait_for_answers()
            assert host.stop() == 0
            host.start()
            wait_for_answers()
        finally:
            done.set()
        querying.result()
    assert set(answers) == {(expected,)}
