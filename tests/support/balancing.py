"""A directory of services with a compiler that follows it, for tests without a mesh."""

from ipaddress import ip_address, ip_interface

from meshnet.features.endpoints import Entry, Membership, Slot
from meshnet.features.services.balancer import rules
from meshnet.features.services.balancer.compiler import Compiler
from meshnet.features.services.directory import Directory
from meshnet.features.services.model import Definition, Service, ServiceId, ServicePort
from meshnet.ids import PEER_NAME_BYTES, PeerName

HOSTS = [PeerName(bytes([number]) * PEER_NAME_BYTES) for number in range(1, 5)]
ADDRESSES = ip_interface("10.32.0.1/12"), ip_interface("fd00::1/64")
PORTS = ServicePort("tcp", 80, 8080), ServicePort("udp", 80, 8080)


def get_vip(service):
    return ip_address("10.40.0.1") + service


def get_address(backend):
    return ip_address("10.33.0.0") + backend


def get_twin(address):
    return ip_address("fd00::") + int(address)


def get_id(service):
    return ServiceId(f"s{service}")


class Bench:
    """The view of ``host``. Services and backends are numbered."""

    def __init__(self, host=HOSTS[0], interface="br0"):
        self.host, self.interface = host, interface
        self.directory = Directory()
        self.directory.set_reachability(HOSTS, ())
        self.compiler = self.compile_from_scratch()

    def compile_from_scratch(self):
        compiler = Compiler(self.directory, self.host, self.interface)
        compiler.set_addresses(ADDRESSES)
        for id_ in self.directory.services:
            compiler.compile(id_, 0.0)
        return compiler

    def put_service(self, number, ports=PORTS, vip=None, **options):
        id_, address = get_id(number), get_vip(number if vip is None else vip)
        service = Service(id_, Definition(ports, **options), (address,), (get_twin(address),))
        self._compile(self.directory.put_service(id_, service))

    def remove_service(self, number):
        self._compile(self.directory.put_service(get_id(number), None))

    def put_backend(self, number, state="ready", *, service=0, host=1, ports=(), addresses=()):
        """Put a backend on ``HOSTS[host]``; a ``state`` of None removes it."""
        address = get_address(number)
        entry = state and Entry(
            f"c{number}",
            "container",
            addresses=addresses or (address, get_twin(address)),
            memberships=(Membership(get_id(service).key, state, "", ports),),
        )
        self._compile(self.directory.put_endpoint(Slot(HOSTS[host], address.packed), entry))

    def set_reachability(self, reachable, restarting=()):
        hosts = ([HOSTS[number] for number in each] for each in (reachable, restarting))
        self._compile(self.directory.set_reachability(*hosts))

    def list_slots(self, service=0, protocol="tcp", port=80):
        """Return the IPv4 address and the port in each slot of a frontend."""
        elements = self.compiler.table.list_elements("backends4")
        key = get_vip(service).packed + rules.PORT.pack(rules.PROTOCOLS[protocol], port)
        slots = (elements.get(key + rules.SLOT.pack(n)) for n in range(rules.AFFINITY_SLOTS))
        return [(ip_address(d[:4]), *rules.TARGET_PORT.unpack(d[4:])) for d in slots if d]

    def _compile(self, ids):
        for id_ in sorted(ids):
            self.compiler.compile(id_, 0.0)
