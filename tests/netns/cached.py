"""Connections between containers that a test drives into the flow cache."""

import contextlib
import os
import socket

from meshnet.linux.firewall import conntrack
from netns.tools import in_namespace, tcp_connection, tcp_listener, udp_socket, wait_until
from support.flow_cache import TIMEOUT_S, read_counter

SERVER_PORT = 8080
_ROUND_TRIPS = 20


class Connection(contextlib.ExitStack):
    """Both sockets of a flow from ``client`` to ``server``, which ``address`` leads to."""

    def __init__(self, client, server, protocol="udp", address=None, port=SERVER_PORT):
        super().__init__()
        address = address or server.address
        any_address = "::" if ":" in address else "0.0.0.0"
        if protocol == "tcp":
            with tcp_listener(server, any_address, SERVER_PORT) as listener:
                self.near = self.enter_context(tcp_connection(client, address, port))
                self.far = self.enter_context(listener.accept()[0])
        else:
            self.near = self.enter_context(udp_socket(client, any_address))
            self.far = self.enter_context(udp_socket(server, any_address, SERVER_PORT))
            self.near.connect((address, port))
            self.far.settimeout(0.2)
            self.far.connect(wait_until(self._greet, TIMEOUT_S, "the first datagram"))
        for each in (self.near, self.far):
            each.settimeout(TIMEOUT_S)

    def _greet(self):
        with contextlib.suppress(TimeoutError, ConnectionRefusedError):
            self.near.send(b"greeting")
            return self.far.recvfrom(100)[1]
        return None

    def exchange(self, count=_ROUND_TRIPS, size=1000):
        """Echo random data ``count`` times, and assert that it arrives intact."""
        for _ in range(count):
            data = os.urandom(size)
            for sender, receiver in ((self.near, self.far), (self.far, self.near)):
                sender.sendall(data)
                while (received := receiver.recv(size)) == b"greeting":
                    pass
                while len(received) < size:
                    received += receiver.recv(size - len(received))
                assert received == data

    def warm_up(self, *hosts, name="hits", size=1000):
        """Exchange data until both directions hit the cache of each host."""
        # The tunnel shortcut takes UDP only outbound, so its inbound direction has plain hits.
        directions = 2
        if name == "shortcut_hits" and self.near.type == socket.SOCK_DGRAM:
            self.warm_up(*hosts, size=size)
            directions = 1
        min_hits = 0.75 * directions * _ROUND_TRIPS

        def is_cached():
            before = [read_counter(host, name) for host in hosts]
            self.exchange(size=size)
            after = [read_counter(host, name) for host in hosts]
            return all(b - a > min_hits for a, b in zip(before, after, strict=True))

        wait_until(is_cached, TIMEOUT_S, f"{name} in {directions} directions")
        return self

    def download(self, size_bytes):
        """Send that many bytes from the server to the client."""
        block = bytearray(2**16)
        for _ in range(size_bytes // len(block)):
            self.far.sendall(block)
            left = len(block)
            while left:
                left -= self.near.recv_into(block, left)

    def is_delivered(self):
        """Return True if a datagram that the client sends now reaches the server."""
        self.near.send(marker := os.urandom(16))
        self.far.settimeout(0.2)
        try:
            while self.far.recv(2**16) != marker:
                pass
        except TimeoutError:
            return False
        finally:
            self.far.settimeout(TIMEOUT_S)
        return True

    def find_tracked(self, host):
        """Return the conntrack entry of this IPv4 flow on the client's host."""
        (source, source_port), (address, port) = self.near.getsockname(), self.near.getpeername()
        ends = socket.inet_aton(source), source_port, socket.inet_aton(address), port
        protocol = (
            socket.IPPROTO_TCP if self.near.type == socket.SOCK_STREAM else socket.IPPROTO_UDP
        )
        direction = conntrack.Direction(*ends)
        return in_namespace(host.namespace, lambda: conntrack.find_entry(protocol, direction))

    def read_timeout_s(self, host):
        """Return the remaining lifetime of this TCP connection's conntrack entry."""
        lines = host.namespace.run("cat", "/proc/net/nf_conntrack").stdout.splitlines()
        mark = f"sport={self.near.getsockname()[1]} "
        [line] = (each for each in lines if mark in each and " tcp " in each)
        return int(line.split()[4])
