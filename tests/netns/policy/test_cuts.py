"""A dry run finds real connections in the socket tables and in conntrack."""

import contextlib
import socket

import pytest

from netns.fixtures.attaching import AUTO
from netns.fixtures.policies import attach_labelled, post_policy, start_hosts, wait_in_force
from netns.fixtures.probes import TIMEOUT_S
from netns.fixtures.tools import in_namespace, tcp_connection, tcp_listener, udp_socket, wait_until
from support.former_release import LAST_RELEASE

pytestmark = pytest.mark.usefixtures("podman_socket")

DENY_ALL = "".join(
    f'[{kind}]\nselect = "kind={kind}"\naccept = []\nconnect = []\n'
    for kind in ("container", "host")
)


def list_cuts(host, text=DENY_ALL, unchecked=()):
    report = host.call_api("POST", "policy/apply", content=text, prune=True, dry_run=True)
    assert [row["host"] for row in report["unchecked_hosts"]] == list(unchecked), report
    return sorted(
        (
            cut["source_name"] or cut["source"],
            cut["destination_name"] or cut["destination"],
            f"{cut['port']}/{cut['protocol']}" + "6" * (":" in cut["source"]),
            cut["connections"],
        )
        for cut in report["cuts"]
    )


def connect(site, client, address, port):
    """Open a connection, which stays idle."""

    def attempt():
        with contextlib.suppress(OSError):
            return site.enter_context(tcp_connection(client, address, port, 1))

    return wait_until(attempt, TIMEOUT_S, f"a connection to {address} port {port}")


def listen(site, namespace, port):
    def create():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)

    return site.enter_context(in_namespace(namespace, create))


def test_idle_connections_are_found_before_and_after_the_first_policy(site):
    one, two = start_hosts(site)
    api = attach_labelled(one, site.box(), name="api")
    near = attach_labelled(one, site.box(), name="near")
    db = attach_labelled(two, site.box(), name="db")
    wait_until(lambda: db.address in one.get_endpoints(), TIMEOUT_S, "the endpoint of db")
    for namespace, port in ((db, 5432), (near, 50000), (two.namespace, 22)):
        listen(site, namespace, port)
    for address in (*db.addresses, db.addresses[0]):
        connect(site, api, address.partition("/")[0], 5432)
    connect(site, api, near.address, 50000)
    connect(site, one.namespace, two.address(), 22)
    connect(site, two.namespace, db.address, 5432)  # As a health check does.
    connect(site, one.namespace, site.underlay.ipv4(2), 22)
    site.enter_context(udp_socket(api)).connect((db.address, 8125))
    expected = [
        ("api", "db", "5432/tcp", 2),
        ("api", "db", "5432/tcp6", 1),
        ("api", "db", "8125/udp", 1),
        ("api", "near", "50000/tcp", 1),
        ("host-1", "host-2", "22/tcp", 1),
    ]
    assert list_cuts(one) == expected

    # Conntrack picks this connection up from the server's segment, and sees unconnected sockets.
    server = listen(site, db, 6000)
    client = connect(site, api, db.address, 6000)
    post_policy(one, DENY_ALL.replace("connect = []", "audit = true"))
    site.enter_context(server.accept()[0]).send(b"x")
    assert client.recv(1) == b"x"
    receiver = site.enter_context(udp_socket(db, port=514))
    receiver.settimeout(TIMEOUT_S)
    site.enter_context(udp_socket(api)).sendto(b"x", (db.address, 514))
    assert receiver.recv(1) == b"x"
    expected += [("api", "db", "6000/tcp", 1), ("api", "db", "514/udp", 1)]
    assert list_cuts(two) == sorted(expected)


def test_translated_connections_appear_with_their_backend(site):
    one, two = start_hosts(site)
    api = attach_labelled(one, site.box(), name="api")
    web = attach_labelled(two, site.box(), name="web")
    listen(site, web, 8080)
    outsider, outside_address = site.underlay.hosts[2], site.underlay.ipv4(3)
    site.enter_context(tcp_listener(outsider, outside_address, 443))
    body = {"name": "web", "ports": ["80:8080"], "select": ["name=web"], "publish": ["8000:80"]}
    vip = one.call_api("POST", "services/create", **body)["service"]["addresses"][0]
    connect(site, api, vip, 80)
    connect(site, api, outside_address, 443)
    for number in (1, 2):
        connect(site, outsider, site.underlay.ipv4(number), 8000)

    egress = '[api]\nselect = "name=api"\nconnect = [{ to = "name=web", ports = [%d] }]'
    outbound = "api", outside_address, "443/tcp", 1
    assert list_cuts(one, egress % 8080) == [outbound]
    assert list_cuts(one, egress % 80) == [outbound, ("api", "web", "8080/tcp", 1)]
    ingress = '[web]\nselect = "name=web"\naccept = [{ from = "kind=host" }, { from = "name=api" }]'
    clients = "0.0.0.0", outside_address
    assert list_cuts(one, ingress) == [(each, "web", "8080/tcp", 1) for each in clients]


def test_the_other_end_reports_a_connection_to_a_host_of_the_last_release(site):
    one = site.host(1, *AUTO)
    two = site.host(2, *AUTO, target=1, release=site.unpack_release(LAST_RELEASE))
    api = attach_labelled(one, site.box(), name="api")
    db = attach_labelled(two, site.box(), name="db")
    wait_until(lambda: db.address in one.get_endpoints(), TIMEOUT_S, "the endpoint of db")
    listen(site, db, 5432)
    connect(site, api, db.address, 5432)
    assert list_cuts(one, unchecked=["host-2"]) == [("api", "db", "5432/tcp", 1)]


@pytest.mark.parametrize("when", ["running", "killed"])
def test_the_end_of_an_audit_cuts_only_what_it_forbids(site, when):
    one, two = start_hosts(site)
    api, intern = (attach_labelled(one, site.box(), name=name) for name in ("api", "intern"))
    db = attach_labelled(two, site.box(), name="db")
    text = '[db]\nselect = "name=db"\naccept = [{ from = "name=api" }]\n'
    post_policy(one, text + "audit = true\n")
    listener, pairs = listen(site, db, 5432), []
    for box in api, intern:
        client = connect(site, box, db.address, 5432)
        pairs.append((client, site.enter_context(listener.accept()[0])))

    if when == "killed":
        two.kill()
    post_policy(one, text)
    if when == "killed":
        two.start()
    wait_in_force([one, two])
    (allowed, _), (forbidden, _) = pairs
    for _, server in pairs:
        server.sendall(b"event")
    allowed.settimeout(TIMEOUT_S)
    assert allowed.recv(9) == b"event"
    with pytest.raises(TimeoutError):
        forbidden.recv(9)


def test_allowed_udp_flow_whose_server_spoke_first_can_resume(site):
    host = site.host(1, *AUTO)
    boxes = [attach_labelled(host, site.box(), name=name) for name in ("client", "server")]
    client, server = (site.enter_context(udp_socket(box, "0.0.0.0")) for box in boxes)
    text = '[client]\nselect = "name=client"\naccept = []\n'
    post_policy(host, text + "audit = true\n")
    server.sendto(b"media", (boxes[0].address, client.getsockname()[1]))
    _, address = client.recvfrom(9)
    post_policy(host, text)
    client.sendto(b"request", address)
    assert server.recv(9) == b"request"
