"""Two hosts with three containers, and the interface of a network that connects them."""

from typing import NamedTuple, Protocol

from meshnet.cli.lab.hosts import UNDERLAY_IPV4, Namespace
from support.processes import read_packet_counts
from tunnels.site import Condition, Host, Site

CLIENT, LOCAL, REMOTE = "client", "local", "remote"
"""The containers. The first host has the client and the local server."""
HTTP_PORT, STREAM_PORT = 8080, 5201


class Container(NamedTuple):
    """A container's host and namespace, its own address, and the address that its clients dial."""

    host: Host
    namespace: Namespace
    address: str
    target: str

    def count_packets(self) -> tuple[int, int]:
        """Return the packets that the container has received and sent, except on loopback."""
        counts = read_packet_counts(self.namespace.pid)
        received, sent = zip(*(each for name, each in counts.items() if name != "lo"), strict=True)
        return sum(received), sum(sent)


class Testbed(Site):
    """A site whose two hosts share one veth pair. The lab's hub would dilute every ratio."""

    __test__ = False  # The name matches pytest's pattern for test classes.

    def __init__(self) -> None:
        super().__init__(Condition())
        self.containers: dict[str, Container] = {}
        first, second = self.hosts
        self.placement = {CLIENT: first, LOCAL: first, REMOTE: second}
        for host in self.hosts:
            host.namespace.ip("link del eth0")
        first.namespace.ip(f"link add eth0 type veth peer name eth0 netns {second.namespace.pid}")
        for host in self.hosts:
            cidr = f"{host.underlay}/{UNDERLAY_IPV4.prefixlen}"
            host.namespace.ip(f"addr add {cidr} dev eth0", "link set eth0 up")


class Traffic(NamedTuple):
    """What a row sends: to which container, and whether its connections are long-lived."""

    server: str
    is_established: bool


class Network(Protocol):
    """A network between the containers of a `Testbed`."""

    @property
    def name(self) -> str: ...

    def check(self) -> None:
        """Check the network's prerequisites. Raises LabError that names what is missing."""

    def deploy(self, testbed: Testbed) -> None:
        """Set the network up, and fill ``testbed.containers``. Raises LabError on failure."""

    def read_counters(self, testbed: Testbed) -> dict[str, int]:
        """Return the counters from whose increase `validate` tells the path of the traffic."""
        ...

    def validate(self, testbed: Testbed, traffic: Traffic, increase: dict[str, int]) -> str:
        """Return the name of the cipher that the traffic has used, or "none".

        Raises `InvalidMeasurementError` if the network has not operated as its name claims.
        """
        ...
