"""A namespace that stands in for the internet: a DNS server, and an echo server at any address."""

import contextlib
import socket
import socketserver
import threading
from ipaddress import ip_address

import dns.message
import dns.query
import dns.rcode
import dns.rrset

from meshnet.cli.lab.hosts import Underlay
from netns.tools import in_namespace, set_sysctls, tcp_connection, udp_socket, wait_until

UPSTREAM = Underlay.ipv4(3)
PORT = 8443
PUBLIC_NETWORKS = "198.51.100.0/24", "2001:db8:7::/64"
OTHER_NETWORKS = "192.168.7.0/24", "169.254.77.0/24", "fd77::/64", "64:ff9b::/96"
# Below the kernel's first retransmission of a SYN, so only a first packet that passes connects.
_FIRST_PACKET_S = 0.9


class _EchoServer(socketserver.ThreadingTCPServer):
    address_family, daemon_threads = socket.AF_INET6, True


class _Echo(socketserver.BaseRequestHandler):
    def handle(self):
        with contextlib.suppress(OSError):
            while data := self.request.recv(100):
                self.request.sendall(data)


class Outside:
    """Runs on the site's third host. ``zone`` has each name's answers as ``OWNER TYPE DATA``."""

    def __init__(self, site):
        self.namespace, self.zone = site.underlay.hosts[2], {}
        for network in (*PUBLIC_NETWORKS, *OTHER_NETWORKS):
            self.namespace.ip(f"route add local {network} dev lo")
        outside = self

        class Udp(socketserver.BaseRequestHandler):
            def handle(self):
                self.request[1].sendto(outside.respond(self.request[0]), self.client_address)

        class Tcp(socketserver.StreamRequestHandler):
            def handle(self):
                response = outside.respond(self.rfile.read(int.from_bytes(self.rfile.read(2))))
                self.wfile.write(len(response).to_bytes(2) + response)

        for create in (
            lambda: socketserver.UDPServer((UPSTREAM, 53), Udp),
            lambda: socketserver.TCPServer((UPSTREAM, 53), Tcp),
            lambda: _EchoServer(("::", PORT), _Echo),
        ):
            server = site.enter_context(in_namespace(self.namespace, create))
            threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
            site.callback(server.shutdown)

    def publish(self, name, *addresses, alias=""):
        """Replace the addresses of ``name``, which with an ``alias`` are behind a CNAME."""
        rows = [f"{alias or name}. {'AAAA' if ':' in each else 'A'} {each}" for each in addresses]
        self.zone[name] = [f"{name}. CNAME {alias}."] * bool(alias) + rows

    def respond(self, wire):
        response = dns.message.make_response(dns.message.from_wire(wire))
        [question] = response.question
        rows = self.zone.get(question.name.to_text(omit_final_dot=True).lower())
        response.set_rcode(dns.rcode.NXDOMAIN if rows is None else dns.rcode.NOERROR)
        for owner, type_, data in map(str.split, rows or ()):
            if type_ in ("CNAME", question.rdtype.name):
                response.answer.append(dns.rrset.from_text(owner, 1, "IN", type_, data))
        return response.to_wire()

    def route(self, namespace):
        """Make this namespace the IPv4 default router of a host."""
        namespace.ip(f"route replace default via {UPSTREAM}")

    def route_ipv6(self, host, box):
        """Route a container's IPv6 packets to this namespace and back, without masquerading."""
        [gateway] = (each for each in host.report()["overlay_addresses"] if each.startswith("fd"))
        set_sysctls(host.namespace, "net.ipv6.conf.all.forwarding=1")
        host.namespace.ip(f"route replace ::/0 via {Underlay.ipv6(3)}")
        box.ip(f"route replace ::/0 via {gateway}")
        [own] = (each.partition("/")[0] for each in box.addresses if ":" in each)
        self.namespace.ip(f"route replace {own} via {Underlay.ipv6(1)}")
        wait_until(lambda: connects(box, "2001:db8:7::1"), 30, "the IPv6 route")


def look_up(box, server, name, type_="A", *, over_tcp=False):
    """Query a DNS server from a namespace, and return the addresses in the response."""
    query = dns.message.make_query(name, type_)
    with tcp_connection(box, server, 53) if over_tcp else udp_socket(box) as client:
        client.setblocking(False)
        response = (dns.query.tcp if over_tcp else dns.query.udp)(query, server, 5, sock=client)
    assert response.rcode() == dns.rcode.NOERROR, response
    records = (each for rrset in response.answer for each in rrset if rrset.rdtype.name == type_)
    return [str(ip_address(each.address)) for each in records]


def connects(box, address):
    """Return True if the first packet of a connection from ``box`` reaches the echo server."""
    with contextlib.suppress(TimeoutError), tcp_connection(box, address, PORT, _FIRST_PACKET_S):
        return True
    return False


def echoes(connection):
    """Return True if an open connection to the echo server still works."""
    connection.settimeout(2)
    connection.sendall(b"x")
    with contextlib.suppress(TimeoutError):
        return connection.recv(1) == b"x"
    return False
