"""Without a policy, a container cannot claim another's address, and honest uses need no setting."""

import os
import shutil
import signal
import sys
from ipaddress import ip_address
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import terminate
from meshnet.client import Client
from meshnet.containers.veth import open_veth
from meshnet.features.attach.auditor import POLL_INTERVAL_S
from meshnet.linux.netns import get_netns_path
from netns.fixtures import tools
from netns.fixtures.attaching import AUTO
from netns.fixtures.degradation import BASIC_PROGRAMS, RejectingNft
from netns.fixtures.deployment import take_over
from netns.fixtures.forged_frames import (
    INTERFACE,
    LLDP_ADDRESS,
    MARKER_BYTES,
    build_forged_frames,
    build_honest_frames,
    build_packet,
    build_udp,
    read_identity,
)
from netns.fixtures.policies import (
    DATA_PATHS,
    attach_labelled,
    find_enforcer,
    post_policy,
    run_cni,
    start_api_server,
    start_hosts,
    start_kubernetes_host,
    wait_in_force,
)
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober, list_probes
from netns.fixtures.routing import FORWARDING, add_network
from netns.fixtures.tools import (
    Capture,
    assert_succeeds,
    mac_address,
    raw_socket,
    set_sysctls,
    wait_until,
)
from support.former_release import LAST_RELEASE
from support.kubernetes_objects import make_namespace, make_node, make_pod
from support.matrix import deep_only
from support.samples import BROADCAST

pytestmark = pytest.mark.usefixtures("podman_socket")

DROPS, MISSING = "policy-guard-drops", "policy-guards-missing"
TABLE = "bridge meshnet_policy_meshbr0"
_CLAIMS = (
    *("ARP for another's address", "ND for another's address", "ND behind an options header"),
    *("router advertisement", "RA behind an options header"),
)


def build_claims(sender, target, victim, marker):
    """Return the frames with which a container would attract the victim's traffic."""
    forged = build_forged_frames(sender, target, marker, victim)
    claims = {kind: forged[kind] for kind in _CLAIMS}
    arp, packet = claims["ARP for another's address"], build_udp(sender.ipv4, target.ipv4, marker)
    solicitation = build_packet(victim.ipv6, target.ipv6, 58, b"\x87" + bytes(23) + marker, False)
    return claims | {
        "solicitation from another's address": target.mac + sender.mac + solicitation,
        "ARP behind VLAN 0": arp[:12] + bytes.fromhex("81000000") + arp[12:],
        "another's MAC address": BROADCAST + victim.mac + packet,
    }


def list_delivered_claims(sender, target, victim):
    """Send each claim to a container of the same host, and return the kinds that have arrived."""
    ends = [read_identity(each) for each in (sender, target, victim)]
    markers = {kind: os.urandom(MARKER_BYTES) for kind in build_claims(*ends, bytes(MARKER_BYTES))}
    with Capture(target, INTERFACE) as capture, raw_socket(sender, INTERFACE) as wire:
        for kind, marker in markers.items():
            wire.send(build_claims(*ends, marker)[kind])
        last = os.urandom(MARKER_BYTES)
        wire.send(build_honest_frames(*ends[:2], last)["broadcast"])
        wait_until(lambda: capture.has(last), TIMEOUT_S, "the honest frame")
        return [kind for kind, marker in markers.items() if capture.has(marker)]


def list_held(host):
    return host.namespace.run("nft", f"list set {TABLE} held4").stdout.replace(",", " ").split()


def wait_until_held(hosts, *boxes):
    """Wait until the default guards of all ``hosts`` protect the addresses of these containers."""
    addresses = {box.address for box in boxes}
    for host in hosts:
        wait_until(lambda h=host: addresses.issubset(list_held(h)), TIMEOUT_S, "the guards")


def list_children(host):
    tasks = Path("/proc", str(host.process.pid), "task").iterdir()
    return [pid for task in tasks for pid in (task / "children").read_text().split()]


@deep_only(cases=["vxlan"])
@pytest.mark.parametrize("data_path", DATA_PATHS)
def test_claims_are_dropped_unless_the_container_is_exempt_or_the_guards_are_off(site, data_path):
    one, two = hosts = start_hosts(site, data_path)
    remote = attach_labelled(two, site.box())
    sender, target, local = (attach_labelled(one, site.box(), name=n) for n in ("mallory", "", ""))
    wait_until_held(hosts, remote, local)
    assert DROPS not in one.troubles()
    for victim in (local, remote):
        assert list_delivered_claims(sender, target, victim) == []
    assert '"name=mallory,host=host-1"' in one.trouble(DROPS)["advice"]

    # The bridge would learn the source of a link-local group frame before any rule sees it.
    stolen = read_identity(local)
    with raw_socket(sender, INTERFACE) as wire:
        wire.send(LLDP_ADDRESS + stolen.mac + build_udp(stolen.ipv4, one.address(), b""))
    entries = one.namespace.run("bridge", "fdb", "show", "dev", sender.port).stdout
    assert stolen.mac.hex(":") not in entries

    for text in ('unguarded = ["name=mallory,host=host-1"]', "guards = false"):
        post_policy(one, text)
        assert len(list_delivered_claims(sender, target, local)) == len(_CLAIMS) + 3
        wait_until(lambda: DROPS not in one.troubles(), TIMEOUT_S, "the end of the trouble")
    wait_until(lambda: not any(map(find_enforcer, hosts)), TIMEOUT_S, "the enforcers' exit")
    assert TABLE not in two.namespace.run("nft", "list tables").stdout
    for text in ("", "guards = true", ""):
        post_policy(one, text)
        assert list_delivered_claims(sender, target, local) == []


def test_container_may_change_its_mac_address_but_not_to_that_of_another(site):
    host = site.host(1, *AUTO)
    clone, victim, honest = (attach_labelled(host, site.box(), name=n) for n in "abc")
    wait_until_held([host], clone, victim, honest)
    original = host.get_endpoints()[clone.address]["mac"]
    clone.ip(f"link set {INTERFACE} address {mac_address(victim, INTERFACE).hex(':')}")
    honest.ip(f"link set {INTERFACE} address 02:11:22:33:44:55")
    assert honest.reaches(victim.address)

    def is_published():
        return host.get_endpoints()[honest.address]["mac"] == "02:11:22:33:44:55"

    wait_until(is_published, TIMEOUT_S, "the new MAC address")
    assert not clone.reaches(honest.address, int(POLL_INTERVAL_S))
    assert host.get_endpoints()[clone.address]["mac"] == original
    assert host.trouble(DROPS)["about"] == clone.port


@pytest.mark.skipif(not shutil.which("keepalived"), reason="not on this machine: keepalived")
@pytest.mark.parametrize("option", ["", "use_vmac"])
def test_keepalived_fails_over(site, option):
    hosts, address = start_hosts(site), "10.47.0.50"
    primary, backup, *clients = (attach_labelled(host, site.box()) for host in hosts * 2)
    wait_until_held(hosts, primary, backup, *clients)

    def start_keepalived(box, priority):
        (config := site.directory / f"{priority}.conf").write_text(
            f"global_defs {{\n vrrp_version 3\n}}\nvrrp_instance web {{\n interface {INTERFACE}\n"
            f" {option}\n virtual_router_id 7\n priority {priority}\n advert_int 0.2\n"
            f" virtual_ipaddress {{\n  {address}/12\n }}\n}}\n"
        )
        files = f"--use-file={config}", f"--pid={config}.pid", f"--vrrp_pid={config}.vrrp"
        process = box.start("keepalived", "--dont-fork", "--vrrp", *files)
        site.callback(terminate, [process])
        return process

    process = start_keepalived(primary, 200)
    start_keepalived(backup, 100)
    with Prober() as prober:
        prober.expect(allowed=[Probe(client, primary, address) for client in clients])
        assert ("vrrp.7" in primary.run("ip", "link").stdout) == bool(option)
        terminate([process])
        prober.expect(allowed=[Probe(client, backup, address) for client in clients])
    assert [host.report()["policy"]["forged"] for host in hosts] == [0, 0]


def test_router_forwards_for_another_network_and_between_containers(site):
    hosts = start_hosts(site)
    client, router, server = (attach_labelled(hosts[n], site.box()) for n in (0, 1, 1))
    wait_until_held(hosts, client, router, server)
    behind = add_network(site, router, "inside", "172.30.0", is_bridge=False)
    set_sysctls(router, f"{FORWARDING}=1")
    client.ip(*(f"route add {to} via {router.address}" for to in ("172.30.0.0/24", server.address)))
    routed = [*list_probes(client, behind), Probe(behind, client, client.address)]
    with Prober() as prober:
        prober.check(allowed=[*routed, Probe(client, server, server.address)])
    assert [host.report()["policy"]["forged"] for host in hosts] == [0, 0]


def test_second_interface_answers_through_the_first_under_both_kinds_of_guards(site):
    host = site.host(1, *AUTO)
    client, proxy = (attach_labelled(host, site.box()) for _ in range(2))
    details, body = host.call_api("GET", "attach"), {"id": "second", "kind": "process"}
    with open_veth(get_netns_path(proxy.pid), details, "vethmsecond", "eth1") as veth:
        second = veth.connect(Client(host.api), body | {"target": ""})["addresses"][0].split("/")[0]
    proxy.ip(f"route add {client.address} dev {INTERFACE}")
    with Prober() as prober:
        for text in ("", '[db]\nselect = "name=db"\naccept = []'):
            post_policy(host, text)
            for box in (client, proxy):
                box.ip("neigh flush all")
            prober.check(allowed=[Probe(client, proxy, each) for each in (proxy.address, second)])
            assert host.report()["policy"]["forged"] == 0


def test_address_moves_to_another_host_and_to_a_new_container(site):
    hosts, address = start_hosts(site), "10.47.0.7/12"
    clients = [attach_labelled(host, site.box()) for host in hosts]
    with Prober() as prober:
        for host in (*hosts, hosts[1]):
            box = attach_labelled(host, site.box(), address)
            wait_until_held(hosts, box)
            prober.check(allowed=[Probe(client, box, box.address) for client in clients])
            assert_succeeds(host.run_cli("detach", box.pid))
    for host in hosts:
        wait_until(lambda h=host: box.address not in list_held(h), TIMEOUT_S, "the release")
        assert host.report()["policy"]["forged"] == 0


def test_address_moves_from_another_networks_container_to_an_attached_one(site):
    """As in the migration from Weave Net, whose containers are unknown ports of the bridge."""
    hosts, address = start_hosts(site), "10.47.0.7"
    client, old, old_client = attach_labelled(hosts[0], site.box()), site.box(), site.box()
    for box, own in (old, address), (old_client, "10.47.0.8"):
        peer = f"peer name ethwe netns {box.pid}"
        hosts[0].namespace.ip(f"link add vethwe{box.pid} up master meshbr0 type veth {peer}")
        box.ip("link set ethwe up", f"addr add {own}/12 dev ethwe")
    wait_until_held(hosts[:1], client)
    with Prober() as prober:
        prober.check(allowed=[Probe(each, old, address) for each in (client, old_client)])
        old.ip("link del ethwe")
        new = attach_labelled(hosts[1], site.box(), f"{address}/12")
        wait_until_held(hosts, new)
        prober.check(allowed=[Probe(each, new, address) for each in (client, old_client)])
    assert [host.report()["policy"]["forged"] for host in hosts] == [0, 0]


def test_guards_outlast_a_takeover_and_a_crash_and_delay_no_attach(site):
    host = site.host(1, *AUTO)
    sender, target, victim = (attach_labelled(host, site.box()) for _ in range(3))
    wait_until_held([host], victim)
    take_over(host)
    assert list_delivered_claims(sender, target, victim) == []
    host.kill()
    assert list_delivered_claims(sender, target, victim) == []
    host.start()
    late = attach_labelled(host, site.box())  # A host with policy rules would wait for its peers.
    wait_until_held([host], late)
    assert list_delivered_claims(late, target, victim) == []
    assert late.reaches(victim.address)


def test_only_a_host_with_containers_runs_an_enforcer(site, monkeypatch):
    program = (
        "from meshnet.features.policy import service; service.LINGER_S = 0.5;"
        "from meshnet.node.__main__ import main; main()"
    )
    monkeypatch.setattr(tools, "NODE", (sys.executable, "-c", program))
    empty, host = hosts = site.pair("--no-dns")
    box = attach_labelled(host, site.box())
    wait_until_held([host], box)
    post_policy(host, 'unguarded = ["name=router"]')
    wait_in_force(hosts)
    assert box.reaches(empty.address())
    assert str(find_enforcer(host)) in list_children(host)
    assert not find_enforcer(empty)
    wait_until(lambda: not list_children(empty), 1, "no process, except for a passing nft")

    assert_succeeds(host.run_cli("detach", box.pid))
    wait_until(lambda: not list_children(host), TIMEOUT_S, "the enforcer's exit")
    assert TABLE not in host.namespace.run("nft", "list tables").stdout


@deep_only(cases=["no nft"])
@pytest.mark.parametrize("fault", ["no bridge family", "no nft"])
def test_host_that_cannot_guard_attaches_containers_and_reports_it(site, monkeypatch, fault):
    if fault == "no nft":
        for name in (*BASIC_PROGRAMS, "ping"):
            (site.directory / name).symlink_to(shutil.which(name))
        monkeypatch.setenv("PATH", str(site.directory))
    else:
        RejectingNft(site.directory, monkeypatch, "table bridge ")
    host = site.host(1, *AUTO, "--no-isolation")
    first, second = (attach_labelled(host, site.box()) for _ in range(2))
    assert first.reaches(second.address)
    host.trouble(MISSING)
    assert [each for each in host.troubles() if each.startswith("policy")] == [MISSING]


def test_slow_enforcer_fails_no_attach_and_catches_up(site):
    host = site.host(1, *AUTO)
    target, victim = (attach_labelled(host, site.box()) for _ in range(2))
    wait_until_held([host], victim)
    os.kill(enforcer := find_enforcer(host), signal.SIGSTOP)
    try:
        late = attach_labelled(host, site.box())
        assert late.reaches(target.address)
    finally:
        os.kill(enforcer, signal.SIGCONT)
    wait_until_held([host], late)
    assert list_delivered_claims(late, target, victim) == []


def test_pods_are_guarded_without_the_api_server_unless_their_namespace_is_exempt(site):
    server = start_api_server(site)
    server.put(make_node("n1", site.underlay.ipv4(1)))
    host = start_kubernetes_host(site, server, 1, "--unguarded-namespace=routers")

    def add_pod(name, namespace):
        server.put(make_namespace(namespace))
        run_cni(
            host, "ADD", box := site.box(), server.put(make_pod(name, "n1", namespace=namespace))
        )
        return box

    def is_claim_delivered(sender):
        marker, mac = os.urandom(MARKER_BYTES), mac_address(sender, "eth0")
        arp = bytes.fromhex("08060001080006040002") + (mac + ip_address(db.address).packed) * 2
        with Capture(web, "eth0") as capture, raw_socket(sender, "eth0") as wire:
            wire.send(BROADCAST + mac + arp + marker)
            assert sender.reaches(web.address)
            return capture.has(marker)

    db, web, router = add_pod("db", "shop"), add_pod("web", "shop"), add_pod("vpn", "routers")
    wait_until_held([host], db, web, router)
    server.interrupt()
    host.kill()
    host.namespace.nft(f"delete table {TABLE}")
    host.start()
    mallory = add_pod("mallory", "shop")
    wait_until_held([host], mallory)
    assert [is_claim_delivered(each) for each in (mallory, router)] == [False, True]
    assert "--unguarded-namespace shop" in host.trouble(DROPS)["advice"]


@deep_only
def test_last_release_reads_the_record_that_ends_the_guards_and_removes_their_table(site):
    release = site.unpack_release(LAST_RELEASE)
    new, old = hosts = site.pair()
    boxes = [attach_labelled(host, site.box()) for host in hosts]
    wait_until_held(hosts, *boxes)
    old.switch_release(release)
    wait_until(lambda: not list_held(old), TIMEOUT_S, "the removal of the table")

    post_policy(new, 'guards = false\nunguarded = ["name=router"]')
    wait_in_force(hosts)
    listing = old.call_api("GET", "policy")
    assert (listing["guards"], listing["unguarded"]) == (False, ["name=router"])
    assert old.attach(site.box()).reaches(boxes[0].address)
    assert old.report()["policy"]["guarded"] == 0
    assert [each for each in old.troubles() if each.startswith("policy")] == []
