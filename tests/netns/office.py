"""An office LAN behind gateway hosts, with a server that has no route back to the overlay."""

import contextlib
import os
import socket
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor

from netns.attaching import AUTO
from netns.programs import SECRET
from netns.tools import in_namespace, set_sysctls, tcp_connection, wait_until_equal

PREFIXES = {4: "198.51.100.0/24", 6: "2001:db8:5::/64"}
ACCEPT = ("--accept-routes", ",".join(PREFIXES.values()))
FORWARD = ("--forward-routes", ",".join(PREFIXES.values()))
IPV6_FORWARDING = "net.ipv6.conf.all.forwarding=1"
PORT = 631
TIMEOUT_S = 40
FILTER = "table inet operator {{ chain c {{ type filter hook {} priority 0; {}; }}; }}"


def get_lan_address(number, version=4):
    return f"198.51.100.{number}" if version == 4 else f"2001:db8:5::{number}"


SERVER = {version: get_lan_address(9, version) for version in PREFIXES}


class Lan:
    """A switch with the server at `SERVER`, which sends the client's address and then echoes."""

    def __init__(self, site):
        self.server = site.box()
        self.server.ip("link add lan0 address 02:00:00:00:00:09 type bridge mcast_snooping 0")
        self._configure(self.server, 9)
        site.enter_context(run_server(self.server))

    def connect(self, namespace, number):
        """Give a host the interface lan0, whose switch port is port<number>."""
        self.server.ip(
            f"link add port{number} type veth peer name lan0 netns {namespace.pid}",
            f"link set port{number} master lan0 up",
        )
        self._configure(namespace, number)

    @staticmethod
    def _configure(namespace, number):
        set_sysctls(namespace, "net.ipv6.conf.lan0.accept_dad=0")
        namespace.ip(
            f"addr add {get_lan_address(number)}/24 dev lan0",
            f"addr add {get_lan_address(number, 6)}/64 dev lan0 nodad",
            "link set lan0 up",
        )


@contextlib.contextmanager
def run_server(namespace):
    """Serve `PORT` on all addresses of a namespace."""
    options, served = {"family": socket.AF_INET6, "dualstack_ipv6": True}, {}

    def serve(sock, address):
        with sock, contextlib.suppress(OSError):
            sock.sendall(address[0].removeprefix("::ffff:").encode())
            while data := sock.recv(1 << 16):
                sock.sendall(data)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                sock, address = listener.accept()
                served[sock] = threading.Thread(target=serve, args=(sock, address))
                served[sock].start()

    with in_namespace(namespace, lambda: socket.create_server(("::", PORT), **options)) as listener:
        (acceptor := threading.Thread(target=accept)).start()
        try:
            yield
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            acceptor.join()
            for sock, thread in served.items():
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)
                thread.join()


def add_default_route(site, namespace):
    """Give a host a default route to a router that answers for every IPv4 address."""
    router = site.box()
    router.ip(
        f"link add wan0 type veth peer name wan0 netns {namespace.pid}",
        "addr add 100.64.0.1/24 dev wan0",
        "link set wan0 up",
        "route add local default dev lo table main",
    )
    namespace.ip(
        "addr add 100.64.0.100/24 dev wan0", "link set wan0 up", "route add default via 100.64.0.1"
    )
    site.enter_context(run_server(router))
    wait_for_answer(namespace, "100.64.0.100", "203.0.113.1")


def start_gateway(site, lan, number, *options, address=AUTO):
    """Start `host-<number>` on the LAN. Every host but the first dials the first."""
    lan.connect(site.underlay.hosts[number - 1], number)
    return start_host(site, number, *FORWARD, *options, address=address)


def start_host(site, number, *options, address=AUTO):
    set_sysctls(site.underlay.hosts[number - 1], IPV6_FORWARDING)
    return site.host(number, *address, *SECRET, *options, target=1 if number > 1 else None)


def add_routes(host, *numbers, prefixes=None, **options):
    """Route the LAN, or ``prefixes``, through the hosts ``numbers``; return the last response."""
    body = {"via": [f"host-{each}" for each in numbers], "force": True, **options}
    for prefix in prefixes or PREFIXES.values():
        response = host.call_api("POST", "routes/add", prefix=prefix, **body)
    return response


def wait_for_states(host, *expected):
    """Wait until the routes of a host have these gateways, or else these states."""

    def read():
        return [r["gateway"] or r["state"] for r in host.report()["subnet_routes"]["routes"]]

    wait_until_equal(read, list(expected), TIMEOUT_S, "the states of the routes")


def query(client, address=SERVER[4], timeout_s=1.0):
    """Return the client's address as the server sees it, or the errno; None after a timeout."""
    try:
        with tcp_connection(client, address, PORT, timeout_s) as sock:
            return sock.recv(100).decode()
    except OSError as error:
        return error.errno


def wait_for_answer(client, expected, address=SERVER[4]):
    wait_until_equal(lambda: query(client, address, 3), expected, TIMEOUT_S, f"a call of {address}")


def wait_for_gateway(client, number, versions=(4, 6)):
    """Wait until the server sees the client's connections come from host ``number``."""
    for version in versions:
        wait_for_answer(client, get_lan_address(number, version), SERVER[version])


@contextlib.contextmanager
def open_stream(client, version=4):
    with tcp_connection(client, SERVER[version], PORT, 3 * TIMEOUT_S) as sock:
        assert sock.recv(100)
        yield sock


def assert_echo(sock, size_bytes=100_000):
    """Send random data, and assert that all of it returns."""
    data, checksum = os.urandom(100_000) * (size_bytes // 100_000), 0

    def send():
        for offset in range(0, len(data), 100_000):
            sock.sendall(data[offset : offset + 100_000])

    with ThreadPoolExecutor(1) as pool:
        pool.submit(send)
        while size_bytes > 0 and (chunk := sock.recv(1 << 16)):
            size_bytes, checksum = size_bytes - len(chunk), zlib.crc32(chunk, checksum)
    expected = zlib.crc32(data)
    assert (size_bytes, checksum) == (0, expected)


def assert_bulk_echo(client, size_bytes):
    for version in PREFIXES:
        with open_stream(client, version) as sock:
            assert_echo(sock, size_bytes)
