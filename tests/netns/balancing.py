"""A mesh with clients and backends, for tests of the balancer with real packets."""

import contextlib
import socket

from meshnet.features.services.balancer import rules
from meshnet.linux.firewall import nftables
from netns.attaching import AUTO
from netns.firewalls import set_br_netfilter
from netns.policies import DATA_PATHS, attach_labelled, wait_for_data_path
from netns.services import TIMEOUT_S, Backend, Reply, query_stream
from netns.tools import in_namespace, tcp_connection, udp_socket, wait_until

PORTS = ["80:8080", "80:8080/udp"]
TABLE = rules.get_table_id("meshbr0")


def start_hosts(site, count, data_path="user", *options):
    """Start nodes on hosts that neither forward nor filter their bridges of their own accord."""
    for namespace in site.underlay.hosts[:count]:
        set_br_netfilter(namespace, False)
        assert not namespace.run("sysctl", "-w", "net.ipv4.ip_forward=0").returncode
    options += (*AUTO, *DATA_PATHS[data_path])
    hosts = [site.host(n + 1, *options, target=1 if n else None) for n in range(count)]
    wait_for_data_path(hosts, data_path)
    return hosts


def start_backend(stack, host, box, name, *addresses, **labels):
    """Attach ``box`` under a ``name``, which is also its label ``role``, and serve port 8080."""
    attach_labelled(host, box, *addresses, name=name, **{"role": name} | labels)
    stack.enter_context(Backend(box, name))
    return box


def list_addresses(box):
    return [each.partition("/")[0] for each in box.addresses]


def create_service(hosts, name, selector, backends=1, **options):
    """Create a service on the first host; return its VIP and twin once all ``hosts`` balance it."""
    hosts[0].call_api(
        "POST", "services/create", name=name, ports=PORTS, select=[selector], **options
    )
    return wait_for_slots(hosts, name, backends)


def wait_for_slots(hosts, name, backends):
    """Wait until the hosts' kernels have this number of backends; return the VIP and its twin."""
    addresses = hosts[0].call_api("GET", "services/show", name=name)["service"]["addresses"]
    vip = socket.inet_aton(addresses[0])

    def is_in_force(host):
        elements = read_elements(host, "backends4")
        targets = {data for key, data in elements.items() if key.startswith(vip)}
        return len(targets) == backends and vip in read_elements(host, "vips4")

    wait_until(lambda: all(map(is_in_force, hosts)), TIMEOUT_S, f"{backends} backends of {name}")
    return addresses


def read_elements(host, name):
    with contextlib.suppress(FileNotFoundError):
        return in_namespace(host.namespace, lambda: nftables.read_elements(TABLE, name))
    return {}


def open_stream(client, address, port=80):
    """Open a TCP connection, and return it with the first reply."""
    tcp = tcp_connection(client, address, port, TIMEOUT_S)
    return tcp, query_stream(tcp)


def is_reset(tcp):
    try:
        query_stream(tcp)
    except ConnectionResetError, BrokenPipeError:
        return True
    return False


class UdpFlow(contextlib.ExitStack):
    """One UDP socket, and so one conntrack entry."""

    def __init__(self, client, address, port=80):
        super().__init__()
        self.socket = self.enter_context(udp_socket(client, "::" if ":" in address else "0.0.0.0"))
        self.socket.connect((address, port))
        self.socket.settimeout(0.2)

    def exchange(self, size=1):
        """Send a datagram; return the replying backend's name, "refused", or "" on a timeout."""
        try:
            self.socket.send(bytes(size))
            return Reply.parse(self.socket.recv(1024)).name
        except TimeoutError:
            return ""
        except ConnectionRefusedError, PermissionError:
            return "refused"

    def wait_for(self, result, size=1):
        wait_until(lambda: self.exchange(size) == result, TIMEOUT_S, f"the result {result!r}")

    def find_backend(self):
        return wait_until(self.exchange, TIMEOUT_S, "a reply")
