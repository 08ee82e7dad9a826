"""Checks ESP tunnels between two hosts that have no node."""

import contextlib
import os
import subprocess

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.tools import MARKER_BYTES, Capture, assert_succeeds
from support.samples import ethernet
from vm.ipsec_flush import TunnelEnd

_TIMEOUT_S = 5
_PRIVATE, _PUBLIC = Underlay.ipv4(1), "203.0.113.1"
# br_netfilter skips a forward chain of priority 0 (br_nf_hook_thresh in br_netfilter_hooks.c).
_NAT = f"""table bridge nat {{ chain forward {{
  type filter hook forward priority filter
  ip saddr {_PRIVATE} ip saddr set {_PUBLIC}
  ip daddr {_PUBLIC} ip daddr set {_PRIVATE}
}}; }}
"""


def enable_gro(underlay):
    """Make the hosts use GRO, as on a NIC. A veth skips it if the other end has TSO."""
    for number, host in enumerate(underlay.hosts, 1):
        assert_succeeds(host.run("ethtool", "-K", "eth0", "gro", "on"))
        assert_succeeds(underlay.hub.run("ethtool", "-K", f"port{number}", "tso", "off"))


def assert_encrypted_exchange(underlay, one, two):
    with Capture(underlay.hub) as wires:
        for sender, receiver in (one, two), (two, one):
            sender.send(frame := ethernet(receiver.mac, sender.mac, os.urandom(MARKER_BYTES)))
            assert receiver.receives(frame, _TIMEOUT_S)
            assert not wires.has(frame)


def check_nat(driver):
    """Assert that ESP passes one-to-one NAT."""
    subprocess.run(["modprobe", "br_netfilter"], check=True)
    with Underlay(2) as underlay, contextlib.ExitStack() as stack:
        underlay.hub.nft(_NAT)
        one = TunnelEnd(underlay.hosts[0], 1, driver, stack, ipv6=False)
        two = TunnelEnd(underlay.hosts[1], 2, driver, stack, ipv6=False)
        two.namespace.ip(f"route add {_PUBLIC} via {_PRIVATE}")
        one.at = one.at._replace(host=_PUBLIC)
        one.connect(two)
        two.connect(one)
        assert_encrypted_exchange(underlay, one, two)
        enable_gro(underlay)
        assert_encrypted_exchange(underlay, one, two)
