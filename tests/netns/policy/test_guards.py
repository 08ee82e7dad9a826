"""The port guards stop forged frames, from the same host and from another.

The flows whose addresses a forged frame has are in the flow cache when the frame is sent.
"""

import contextlib
import os
import shutil
from functools import partial

import pytest

from meshnet.cli.lab.hosts import terminate
from netns.fixtures import forged_frames
from netns.fixtures.cached_probes import cache_frames
from netns.fixtures.forged_frames import (
    INTERFACE,
    LLDP_ADDRESS,
    MARKER_BYTES,
    build_disguised_frames,
    build_flow_frames,
    build_honest_frames,
    build_udp,
    read_identity,
)
from netns.fixtures.policies import (
    DATA_PATHS,
    attach_labelled,
    post_policy,
    start_hosts,
    wait_in_force,
)
from netns.fixtures.probes import TIMEOUT_S, Probe, Prober, list_probes
from netns.fixtures.routing import FORWARDING, add_network, receive_all
from netns.fixtures.tools import Capture, raw_socket, set_sysctls, udp_socket, wait_until
from support.flow_cache import CACHE_OPTIONS
from support.matrix import deep_only

pytestmark = pytest.mark.usefixtures("podman_socket")

POLICY = """
[db]
select = "service=db"
accept = [{ from = "service=api", ports = [5432, "5432/udp"] }]
"""
ROUNDS = 3


class Shop:
    """Two hosts, each with an allowed client and a sender of frames. The first also has the db."""

    def __init__(self, site, data_path="user", *options):
        self.hosts = start_hosts(site, data_path, *options)
        self.db = attach_labelled(self.hosts[0], site.box(), service="db")
        self.clients = [attach_labelled(h, site.box(), service="api") for h in self.hosts]
        self.senders = [attach_labelled(h, site.box(), name="sender") for h in self.hosts]
        self.open = self.clients[0]
        """A container that no policy isolates."""
        self.identities = {b: read_identity(b) for b in (self.db, *self.clients, *self.senders)}
        self.victim = self.clients[1]
        self.build_forged_frames = partial(
            forged_frames.build_forged_frames, victim=self.identities[self.victim]
        )
        self.all_builders = (build_honest_frames, build_disguised_frames, self.build_forged_frames)

    def apply(self, text):
        post_policy(self.hosts[0], text)
        wait_in_force(self.hosts)

    def build_frames(self, sender, target, builders):
        """Return each kind of frame with a unique marker."""
        ends, frames = (self.identities[sender], self.identities[target]), {}
        for build in builders:
            for kind in build(*ends, bytes(MARKER_BYTES)):
                marker = os.urandom(MARKER_BYTES)
                frames[kind] = build(*ends, marker)[kind], marker
        return frames

    def build_copied_frames(self, _sender, target, marker):
        """Return frames that differ from the victim's own only in their port of the bridge."""
        return build_flow_frames(self.identities[self.victim], target, marker)

    def build_spoofed_frames(self, sender, target, marker):
        """Return frames with the victim's IP addresses, which move no MAC address."""
        spoofed = self.identities[self.victim]._replace(mac=sender.mac)
        return build_flow_frames(spoofed, target, marker)

    def cache_flows(self, sender, target, build=build_flow_frames):
        is_local = sender is self.senders[0]
        frames = (frame for frame, _ in self.build_frames(sender, target, [build]).values())
        cache_frames(self.hosts[:1] if is_local else self.hosts, sender, target, frames)

    def assert_delivered(self, target, *builders):
        for sender in self.senders:
            missing = self.build_frames(sender, target, builders)
            with Capture(target, INTERFACE) as capture, raw_socket(sender, INTERFACE) as wire:

                def retransmit(missing=missing):
                    for kind, (frame, marker) in list(missing.items()):
                        if capture.has(marker):
                            del missing[kind]
                        else:
                            wire.send(frame)
                    return not missing

                with contextlib.suppress(AssertionError):
                    wait_until(retransmit, TIMEOUT_S, "all frames")
            assert list(missing) == []

    def assert_dropped(self, target, *builders, senders=()):
        """Cache the allowed flows that the frames resemble, and assert that no frame arrives."""
        if self.build_forged_frames in builders:
            builders += (self.build_copied_frames,)
        for sender in senders or self.senders:
            if build_honest_frames not in builders:
                self.cache_flows(sender, target)
            self.cache_flows(self.victim, target)
            self.assert_none_arrives(sender, target, builders)

    def assert_none_arrives(self, sender, target, builders):
        frames = self.build_frames(sender, target, builders)
        with Capture(target, INTERFACE) as capture, raw_socket(sender, INTERFACE) as wire:
            for _ in range(ROUNDS):
                for frame, _ in frames.values():
                    wire.send(frame)
                self.flush(sender, wire)
            assert [kind for kind, (_, marker) in frames.items() if capture.has(marker)] == []

    def flush(self, sender, wire):
        """Wait until a unicast and a broadcast have followed the earlier frames to host 1."""
        frames = self.build_frames(sender, self.open, [build_honest_frames])
        with Capture(self.open, INTERFACE) as capture:
            for frame, marker in (frames["unicast"], frames["broadcast"]):
                wait_until(
                    lambda f=frame, m=marker: wire.send(f) and capture.has(m), TIMEOUT_S, "a frame"
                )

    def send_to_lldp_address(self, number):
        """Pose as a neighbour. Return whether its MAC moved, and the host got the packet."""
        host, sender = self.hosts[number], self.senders[number]
        victim = self.identities[self.clients[number]]
        frame = LLDP_ADDRESS + victim.mac + build_udp(victim.ipv4, host.address(), b"forged")
        with (
            udp_socket(host.namespace, port=forged_frames.PORT) as inbox,
            raw_socket(sender, INTERFACE) as wire,
        ):
            wire.send(frame)
            entries = host.namespace.run("bridge", "fdb", "show", "dev", sender.port).stdout
            return victim.mac.hex(":") in entries, bool(receive_all(inbox, 0.05, limit=1))


def attach_manually(site, shop):
    """Connect a namespace to the second host's bridge, without the node's knowledge."""
    box, address = site.box(), "10.47.0.9"
    peer = f"peer name {INTERFACE} netns {box.pid}"
    shop.hosts[1].namespace.ip(f"link add manual up master meshbr0 type veth {peer}")
    box.addresses = [f"{address}/12", "fd00::9/64"]
    box.ip(f"link set {INTERFACE} up", f"addr add {box.addresses[0]} dev {INTERFACE}")
    wait_until(lambda: box.reaches(shop.open.address), TIMEOUT_S, "the manual port forwards")
    shop.identities[box] = read_identity(box)
    return box


@pytest.mark.parametrize("cache", CACHE_OPTIONS)
@pytest.mark.parametrize("data_path", DATA_PATHS)
def test_no_forged_frame_passes_with_a_policy_and_each_passes_without(site, data_path, cache):
    shop = Shop(site, data_path, *cache)
    manual = attach_manually(site, shop)
    shop.apply(POLICY)
    shop.assert_dropped(shop.db, *shop.all_builders)
    shop.assert_dropped(shop.open, build_disguised_frames, shop.build_forged_frames)
    shop.assert_dropped(shop.db, build_honest_frames, build_disguised_frames, senders=[manual])
    shop.assert_delivered(shop.open, build_honest_frames)
    assert [shop.send_to_lldp_address(number) for number in (0, 1)] == [(False, False)] * 2
    with Prober() as prober:
        prober.check(
            allowed=[p for each in shop.clients for p in list_probes(each, shop.db, 5432)],
            refused=[p for each in shop.senders for p in list_probes(each, shop.db, 5432)],
        )

    # An audited policy lets the senders put forbidden and spoofed flows into the cache.
    for sender in shop.senders:
        shop.apply(POLICY + "audit = true")
        for build in (builders := (build_flow_frames, shop.build_spoofed_frames)):
            shop.cache_flows(sender, shop.db, build)
        shop.apply(POLICY)
        shop.assert_none_arrives(sender, shop.db, builders)

    shop.apply("guards = false")
    for target in (shop.db, shop.open):
        shop.assert_delivered(target, *shop.all_builders)
    for number in (0, 1):
        wait_until(lambda n=number: shop.send_to_lldp_address(n)[0], TIMEOUT_S, "the MAC moves")


@deep_only(cases=["option"])
@pytest.mark.parametrize("switch", ["file", "option"])
def test_the_guards_work_without_a_policy(site, switch):
    shop = Shop(site, "user", *["--port-guards"] * (switch == "option"))
    if switch == "file":
        shop.apply("guards = true")
    shop.assert_dropped(shop.db, build_disguised_frames, shop.build_forged_frames)
    shop.assert_delivered(shop.db, build_honest_frames)
    assert shop.send_to_lldp_address(0) == (False, False)


def test_an_audited_policy_brings_no_guards(site):
    shop = Shop(site)
    shop.apply("guards = false" + POLICY + "audit = true")
    with Prober() as prober:
        prober.check(allowed=[p for each in shop.senders for p in list_probes(each, shop.db)])
    shop.assert_delivered(shop.db, *shop.all_builders)


def test_an_exempt_router_forwards_but_does_not_bypass_the_policy(site):
    shop = Shop(site)
    router, client = shop.senders[1], shop.open
    behind = add_network(site, router, "inside", "172.30.0", is_bridge=False)
    set_sysctls(router, f"{FORWARDING}=1")
    for box in (client, shop.db):
        box.ip(f"route add 172.30.0.0/24 via {router.address}")
    routed = [*list_probes(client, behind), Probe(behind, client, client.address)]
    with Prober() as prober:
        prober.check(allowed=routed)
        shop.apply(POLICY)
        prober.check(refused=routed[-1:])
        shop.apply('unguarded = ["name=sender,host=host-2"]' + POLICY)
        prober.check(allowed=routed, refused=[Probe(behind, shop.db, shop.db.address, 5432, "udp")])
    shop.assert_dropped(shop.open, shop.build_forged_frames, senders=shop.senders[:1])
    shop.assert_dropped(shop.db, build_honest_frames, build_disguised_frames)


KEEPALIVED = """
global_defs {{
  vrrp_version 3
}}
vrrp_instance test {{
  interface ethmesh
  virtual_router_id 7
  priority {priority}
  advert_int 0.2
  virtual_ipaddress {{
    {address}/12
  }}
}}
"""
VIRTUAL_ADDRESS = "10.47.0.50"


def start_keepalived(site, box, priority):
    (config := site.directory / f"keepalived-{priority}.conf").write_text(
        KEEPALIVED.format(priority=priority, address=VIRTUAL_ADDRESS)
    )
    pid_files = f"--pid={config}.pid", f"--vrrp_pid={config}.vrrp"
    process = box.start("keepalived", "--dont-fork", "--vrrp", f"--use-file={config}", *pid_files)
    site.callback(terminate, [process])
    return process


@pytest.mark.skipif(not shutil.which("keepalived"), reason="not on this machine: keepalived")
def test_keepalived_fails_over_between_exempt_containers(site):
    shop = Shop(site)
    shop.apply(POLICY)
    primary, backup = shop.senders
    process = start_keepalived(site, primary, 200)
    start_keepalived(site, backup, 100)
    wait_until(lambda: f"{VIRTUAL_ADDRESS}/12" in primary.get_addresses(), TIMEOUT_S, "a master")

    def list_virtual_probes(server):
        return [Probe(client, server, VIRTUAL_ADDRESS) for client in shop.clients]

    with Prober() as prober:
        prober.check(refused=list_virtual_probes(primary))
        shop.apply('unguarded = ["name=sender"]' + POLICY)
        prober.check(allowed=list_virtual_probes(primary))
        terminate([process])
        prober.check(allowed=list_virtual_probes(backup))
