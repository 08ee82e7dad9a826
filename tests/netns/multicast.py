"""Multicast sockets in namespaces, and queries of a node's group table."""

import contextlib
import os
import select
import socket
import struct
from ipaddress import ip_address

from meshnet.client import Client
from netns.tools import in_namespace, udp_socket, wait_until

PORT = 5004
TIMEOUT_S = 20
_SO_RCVBUFFORCE = 33


def subscribe(namespace, interface, group, port=PORT):
    """Return a socket that is a member of ``group`` until it is closed."""
    index = in_namespace(namespace, lambda: socket.if_nametoindex(interface))
    udp, packed = udp_socket(namespace, group, port), ip_address(group).packed
    udp.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 2**26)
    if ":" in group:
        udp.setsockopt(
            socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, packed + struct.pack("I", index)
        )
    else:
        udp.setsockopt(
            socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, packed + struct.pack("4xI", index)
        )
    return udp


def open_sender(namespace, interface, group, port=PORT):
    """Return a socket that is connected to ``group`` through ``interface``."""
    udp = udp_socket(namespace, "::" if ":" in group else "0.0.0.0")
    udp.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
    udp.connect((group, port))
    return udp


def drain(udp, timeout_s=0.0):
    """Return the queued datagrams, after waiting for the first for up to ``timeout_s``."""
    select.select([udp], [], [], timeout_s)
    datagrams = []
    with contextlib.suppress(BlockingIOError):
        while True:
            datagrams.append(udp.recv(2048, socket.MSG_DONTWAIT))
    return datagrams


def wait_for_delivery(sender, *receivers):
    """Send until each receiver has got a datagram."""
    marker = os.urandom(8)
    for each in receivers:
        wait_until(
            lambda r=each: sender.send(marker) and marker in drain(r, 0.01), TIMEOUT_S, "a datagram"
        )


def check_stream(sender, *receivers, count=300, burst_size=100):
    """Assert that bursts of datagrams reach every receiver intact, in order and once."""
    for _ in range(count // burst_size):
        burst = [os.urandom(1200) for _ in range(burst_size)]
        for payload in burst:
            sender.send(payload)
        for receiver in receivers:
            arrived = []
            while len(arrived) < len(burst) and (more := drain(receiver, TIMEOUT_S)):
                arrived += [each for each in more if len(each) == 1200]
            assert arrived == burst


def read_table(host):
    """Return the nicknames that a node lists for each group, as routers and as flooded."""
    report = Client(host.api).multicast_groups()
    table = {row["group"]: row["peers"] for row in report.pop("groups")} | report
    return {key: [peer["nickname"] for peer in peers] for key, peers in table.items()}


def wait_for_peers(host, key, *peers, timeout_s=TIMEOUT_S):
    """Wait until the row ``key`` of `read_table` has exactly the lab hosts ``peers``."""
    expected = sorted(peer.nickname for peer in peers)
    wait_until(lambda: read_table(host).get(key, []) == expected, timeout_s, f"{key}: {expected}")
