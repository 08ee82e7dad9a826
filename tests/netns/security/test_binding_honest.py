"""The address bindings pass honest traffic, and also protect a peer that has no bridge.

scenarios/test_everything.py covers services, masquerading, Docker and subnet routes under them.
"""

import pytest

from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.containers import BRIDGE, container
from netns.fixtures.forged_frames import INTERFACE, PORT, build_udp
from netns.fixtures.impersonation import (
    POLICY,
    Impersonation,
    LockedHosts,
)
from netns.fixtures.policies import DATA_PATHS, attach_labelled, wait_in_force
from netns.fixtures.probes import Prober, list_probes
from netns.fixtures.programs import (
    TIMEOUT_S,
    build_program,
    read_words,
    skip_unless_user_can_run,
    start_as_user,
)
from netns.fixtures.tools import (
    PASSWORD,
    assert_succeeds,
    devices,
    mac_address,
    raw_socket,
    set_sysctls,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only

STATIC = "192.168.77.{}/24", "fd77::{}/64"
FIXED_MAC = "02:00:00:00:00:55"
INCOMPLETE = "policy-binding-incomplete"


def start_hosts(site):
    mesh = LockedHosts(site, *AUTO, *DATA_PATHS["vxlan"])
    mesh.join(2)
    mesh.join(3)
    return mesh


def attach_static(host, box, number, name):
    return attach_labelled(host, box, *(each.format(number) for each in STATIC), name=name)


@pytest.mark.parametrize("kind", ["container", pytest.param("host", marks=deep_only)])
def test_router_between_overlay_subnets_passes_once_it_is_exempt(site, kind):
    mesh = start_hosts(site)
    data, app, third = mesh.hosts
    db = attach_labelled(data, site.box(), "192.168.1.2/24", "fd01::2/64", name="db")
    api = attach_labelled(app, site.box(), "192.168.2.2/24", "fd02::2/64", name="api")
    gateways = "192.168.1.1/24", "fd01::1/64", "192.168.2.1/24", "fd02::1/64"
    if kind == "host":
        router, name = third.namespace, "host-3"
        router.ip(*(f"addr add {each} dev {BRIDGE} nodad" for each in gateways))
    else:
        router, name = attach_labelled(third, site.box(), *gateways, name="router"), "router"
    set_sysctls(router, "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    for box, own, other in (db, 1, 2), (api, 2, 1):
        # After an ICMP redirect, the containers would reach each other without the router.
        tables = "ipv4.conf.all", "ipv4.conf.ethmesh", "ipv6.conf.ethmesh"
        set_sysctls(box, *(f"net.{table}.accept_redirects=0" for table in tables))
        box.ip(
            f"route add 192.168.{other}.0/24 via 192.168.{own}.1",
            f"route add fd0{other}::/64 via fd0{own}::1",
        )
    probes = list_probes(api, db, PORT)
    with Prober() as prober:
        mesh.apply(f'unguarded = ["kind={kind},name={name}"]\n{POLICY}')
        prober.expect(allowed=probes)
        assert f"name={name}" in data.trouble(INCOMPLETE)["text"]
        mesh.apply(f'unguarded = ["kind={kind},host=host-3"]\n{POLICY}')
        prober.check(allowed=probes)
        wait_until(lambda: not data.troubles(), TIMEOUT_S, "no trouble")
        mesh.apply(POLICY)
        prober.expect(refused=probes)
    explanation = app.run_cli("diagnose", "api", f"db:{PORT}").stdout
    assert f"{name} sent or would receive as db" in " ".join(explanation.split())


@deep_only
def test_floating_address_and_unlisted_machine_move_between_hosts(site):
    mesh = start_hosts(site)
    client = attach_static(mesh.admin, site.box(), 1, "client")
    balancers = [attach_labelled(each, site.box(), name="keepalived") for each in mesh.hosts[1:]]
    exempt = [f"name=keepalived,host=host-{number}" for number in (2, 3)]
    mesh.apply(f"unguarded = {exempt}\n{POLICY}")
    for host, balancer in zip(mesh.hosts[1:], balancers, strict=True):
        balancer.ip(f"addr add 192.168.77.2/24 dev {INTERFACE}")
        assert_succeeds(balancer.run("arping", "-c1", "-U", "-I", INTERFACE, "192.168.77.2"))
        assert client.reaches("192.168.77.2", TIMEOUT_S)
        balancer.ip(f"addr del 192.168.77.2/24 dev {INTERFACE}")
        with container(host.namespace, 202, BRIDGE, FIXED_MAC) as machine:
            machine.namespace.ip("addr add 192.168.77.3/24 dev eth0")
            machine.namespace.run("arping", "-c1", "-U", "-I", "eth0", "192.168.77.3")
            assert client.reaches("192.168.77.3", TIMEOUT_S)


@deep_only
@pytest.mark.parametrize("is_host_dead", [False, True])
def test_container_restarts_on_another_host_with_its_address(site, is_host_dead):
    mesh = start_hosts(site)
    data, app, third = mesh.hosts
    db, first = attach_static(data, site.box(), 1, "db"), attach_static(app, site.box(), 2, "api")
    bystander = attach_static(data, site.box(), 3, "bystander")
    mesh.apply(POLICY)
    with Prober() as prober:
        prober.expect(allowed=list_probes(first, db, PORT))
        if is_host_dead:
            app.kill()
            app.namespace.ip("link set eth0 down")
        else:
            assert_succeeds(app.run_cli("detach", first.pid))
        second = attach_static(third, site.box(), 2, "api")
        prober.expect(allowed=list_probes(second, bystander, PORT))
        # The address no longer counts as one of `app`.
        prober.check(list_probes(bystander, second, PORT), list_probes(second, db, PORT))


def send_forged_and_honest(lab, mac, addresses):
    """Send a datagram to each address as the victim, and then one as the accomplice."""
    header = mac + lab.sender.mac
    with raw_socket(lab.liar.namespace, BRIDGE) as sender:
        for identity, payload in (lab.victim, b"forged"), (lab.sender, b"honest"):
            for address in addresses:
                source = identity.ipv6 if ":" in address else identity.ipv4
                sender.send(mac + lab.victim.mac + build_udp(source, address, b"stolen"))
                sender.send(header + build_udp(source, address, payload))


@deep_only
def test_node_without_a_bridge_accepts_no_forged_datagram(scratch):
    with Site(scratch, 4) as site:
        lab = Impersonation(site, "user")
        host, address = lab.join(4, "--address", "10.32.0.77/12"), "10.32.0.77"
        wait_in_force(lab.hosts)
        assert lab.accomplice.reaches(address, TIMEOUT_S)
        with udp_socket(host.namespace, address, PORT) as server:
            server.settimeout(TIMEOUT_S)
            send_forged_and_honest(lab, mac_address(host.namespace, "mesh0"), [address])
            assert server.recv(100) == b"honest"
        [flow] = host.call_api("GET", "policy/refused", recorded_by="host-4")["flows"]
        assert (flow["source_name"], flow["destination_name"]) == ("accomplice", "api")
        assert BRIDGE not in devices(host.namespace)


def test_program_accepts_no_forged_datagram(site):
    skip_unless_user_can_run()
    lab = Impersonation(site, "user")
    body = f"""
    with net.socket(socket.AF_INET6, socket.SOCK_DGRAM) as udp:
        udp.bind(("::", {PORT}))
        udp.setblocking(False)
        print(*net.addresses, flush=True)
        while True:
            print((await asyncio.get_running_loop().sock_recv(udp, 100)).decode(), flush=True)
    """
    *python, program = build_program(body, "program")
    program = program.replace(f"password={PASSWORD!r}", f"token={lab.invite()!r}")
    with start_as_user(lab.app.namespace, *python, program) as process:
        addresses = read_words(process)
        for address in addresses:
            assert lab.accomplice.reaches(address, TIMEOUT_S)
        mac = bytes.fromhex(lab.data.get_endpoints()[addresses[0]]["mac"].replace(":", ""))
        send_forged_and_honest(lab, mac, addresses)
        assert [read_words(process) for _ in addresses] == [["honest"]] * 2
