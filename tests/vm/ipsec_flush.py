"""Checks that a tunnel passes no plaintext after another program has flushed the IPsec state.

The hosts have no node, so nothing polls the policies or restores them.
"""

import contextlib
import os
from functools import partial

from meshnet.cli.lab.hosts import Underlay
from meshnet.core.fastpath.handover import FastPathHandover, HeldTunnel
from meshnet.ids import PeerName
from meshnet.linux.fastpath.kernel_path import Inheritance, KernelPath
from meshnet.linux.fastpath.vxlan import VxlanTunnels
from meshnet.ovs.odp import OdpTunnels
from meshnet.ovs.stale_tunnels import remove_tunnels
from meshnet.ovs.switch import SwitchTunnels
from meshnet.ports import EspKey, Flow, FlowDiff, Seal
from netns.fixtures.containers import BRIDGE
from netns.fixtures.fast_path import (
    VNI,
    VXLAN_PORT,
    KernelHost,
    NamespaceProxy,
    start_private_switch,
)
from netns.fixtures.tools import MARKER_BYTES, Capture, in_namespace, udp_socket, wait_until
from support.samples import ethernet, mac

_TIMEOUT_S, _SILENCE_S = 10, 0.1


class TunnelEnd(KernelHost):
    """A host with one container, whose MAC address is ``mac``."""

    def __init__(self, namespace, number, driver, stack, *, ipv6):
        self.namespace, self.mac, self._held = namespace, mac(number), {}
        self.peer, self.key = PeerName(bytes([number]) * 16), EspKey(256 + number, os.urandom(36))
        drivers = {"vxlan": VxlanTunnels, "odp": OdpTunnels, "ovs": SwitchTunnels}
        # Only the driver ovs needs the same port on both hosts.
        options = {"port": VXLAN_PORT + number}
        if driver == "ovs":
            switch = start_private_switch(namespace, stack)
            options = {"port": VXLAN_PORT, "rundir": switch.directory}
        self._create = partial(drivers[driver], "mesh0", self.peer, vni=VNI, **options)
        super().__init__(namespace, number, lambda *_: self._create(), stack, ipv6=ipv6)
        self.at = self.at._replace(port=options["port"])
        stack.callback(self.close)

    def connect(self, other, **fields):
        seal = Seal(self.key, other.key, other.at.port)
        source = fields.get("sources", {}).get(other.at.host, "")
        self._held[other.peer] = HeldTunnel(other.peer, other.at, (other.mac,), seal, source)
        flows = {other.mac: Flow(other.at, other.at)}
        self.path.apply(FlowDiff((other.at.host,), flows, (), {other.at.host: seal}, **fields))

    def trust(self, other):
        self.path.apply(FlowDiff((), {}, (), {other.at.host: None}))

    def take_over(self, *, prefers_vxlan=False):
        handover = FastPathHandover(self.path.driver, tuple(self._held.values()))
        inherited, drivers = Inheritance(handover, lambda: None), [self._create()]
        if prefers_vxlan:
            drivers.insert(0, VxlanTunnels("mesh0", self.peer, vni=VNI, port=self.at.port))
        self.path.abandon()
        options = {"bridge": BRIDGE, "tap": "mesh0", "peer": self.peer, "inherited": inherited}
        successor = in_namespace(self.namespace, partial(KernelPath, *drivers, **options))
        self.path = NamespaceProxy(self.namespace, successor)
        assert successor.held

    def close(self):
        self.path.close()
        super().close()


def check_ipsec_flush(driver, *, ipv6):
    with Underlay(2) as underlay, contextlib.ExitStack() as stack:
        one, two = (
            TunnelEnd(host, number, driver, stack, ipv6=ipv6)
            for number, host in enumerate(underlay.hosts, 1)
        )
        wires = stack.enter_context(Capture(underlay.hub))

        def send(sender, receiver, wait_s=_SILENCE_S):
            """Return whether a frame is delivered, and whether it is readable on the underlay."""
            sender.send(frame := ethernet(receiver.mac, sender.mac, os.urandom(MARKER_BYTES)))
            return receiver.receives(frame, wait_s), wires.has(frame)

        def assert_blocked():
            assert send(one, two) == (False, False)
            assert send(two, one) == (False, True)

        one.connect(two)
        two.connect(one)
        assert send(one, two, _TIMEOUT_S) == send(two, one, _TIMEOUT_S) == (True, False)
        one.namespace.ip("xfrm policy flush", "xfrm state flush")
        two.trust(one)
        assert_blocked()

        with udp_socket(one.namespace, one.at.host) as other_program:
            other_program.sendto(marker := os.urandom(MARKER_BYTES), tuple(two.at))
        wait_until(lambda: wires.has(marker), _TIMEOUT_S, "another program's datagram")

        one.take_over()
        assert_blocked()
        one.namespace.nft(f"delete table {'ip6' if ipv6 else 'ip'} meshnet_{one.peer.short}-icmp\n")
        one.path.arrivals()
        assert_blocked()

        one.trust(two)
        assert send(one, two, _TIMEOUT_S)[0]
        assert send(two, one, _TIMEOUT_S)[0]
        one.path.abandon()
        in_namespace(one.namespace, partial(remove_tunnels, one.peer))
        assert "meshnet" not in one.namespace.run("nft", "list", "tables").stdout
