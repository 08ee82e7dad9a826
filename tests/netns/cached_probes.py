"""Puts the flows that a policy test judges into the flow cache."""

import contextlib
import socket
from collections import defaultdict
from functools import partial
from ipaddress import ip_address

from meshnet.linux.firewall import conntrack
from meshnet.linux.netlink import NETLINK_NETFILTER, Flags, exchange
from netns.forged_frames import INTERFACE, PORT
from netns.probes import allocate_source_port
from netns.tools import in_namespace, raw_socket, udp_socket
from support.flow_cache import MIN_DATAGRAM_BYTES, warm_up

MAX_FLOWS = 10
_REPLY_TIMEOUT_S = 1.0
# linux/netfilter/nfnetlink.h, nfnetlink_conntrack.h
_CONNTRACK_DELETE = 1 << 8 | 2


class CachedFlows:
    """A sample of UDP flows that the flow cache knows, but that conntrack has forgotten.

    A policy that is applied next judges them as new connections, unless a stale entry of the cache
    forwards them. ``candidates`` maps each allowed probe, with its ``source``, to the hosts of its
    ends.
    """

    def __init__(self, prober, candidates, rng):
        self._prober, self._flows, groups = prober, [], defaultdict(list)
        for probe in rng.sample(list(candidates), min(len(candidates), MAX_FLOWS)):
            port = allocate_source_port(probe.client)
            flow = probe._replace(source_port=port, size_bytes=MIN_DATAGRAM_BYTES)
            groups[frozenset(candidates[probe])].append(flow)
            self._flows.append(flow)
        for hosts, flows in groups.items():
            warm_up(hosts, *(partial(self._echo, each) for each in flows))
        for host in frozenset().union(*groups):
            in_namespace(host.namespace, partial(_delete_conntrack_entries, self._flows))

    def check(self, is_allowed):
        """Assert the verdict ``is_allowed(probe)`` for each flow, and return the refused flows."""
        allowed = [each for each in self._flows if is_allowed(each)]
        refused = [each for each in self._flows if each not in allowed]
        # A flow that met the former policy would be established again, so others test the change.
        self._prober.expect(*([f._replace(source_port=0) for f in fs] for fs in (allowed, refused)))
        self._prober.check(allowed, refused)
        return refused

    def _echo(self, flow):
        with self._prober.start([flow]) as attempt:
            self._prober.poll(_REPLY_TIMEOUT_S, lambda: attempt.connected)


def _delete_conntrack_entries(flows):
    """Delete entries like `conntrack -D`, which leaves the cache valid."""
    for flow in flows:
        server, client = ip_address(flow.address).packed, ip_address(flow.source).packed
        reply = conntrack.Direction(server, flow.port, client, flow.source_port)
        if entry := conntrack.find_entry(socket.IPPROTO_UDP, reply):
            exchange(_CONNTRACK_DELETE, Flags.ACK, entry.message, NETLINK_NETFILTER)


def cache_frames(hosts, sender, target, frames, interface=INTERFACE):
    """Send frames of `build_flow_frames` to a container, until each hits the hosts' caches."""

    def deliver(frame):
        wire.send(frame)
        with contextlib.suppress(TimeoutError):
            inbox.recv(1)

    with raw_socket(sender, interface) as wire, udp_socket(target, "::", PORT) as inbox:
        inbox.settimeout(_REPLY_TIMEOUT_S)
        warm_up(hosts, *(partial(deliver, each) for each in frames), packets=1)
