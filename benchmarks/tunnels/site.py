"""The testbed: hosts on an underlay, on which one tunnel is set up and measured."""

import contextlib
import ipaddress
import json
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, Self

from meshnet.cli.lab.directory import lab_directory
from meshnet.cli.lab.hosts import LabError, Namespace, Underlay, check_tools
from meshnet.cli.lab.mesh import OVERLAY_IPV4, OVERLAY_IPV6
from meshnet.cli.lab.ovs_instance import OvsInstance
from meshnet.cli.lab.partitions import port_name
from tunnels import delay_line

START_TIMEOUT_S = 30.0
_POLL_S = 0.05
# The underlay MTU of 1500 minus meshnet's default overlay MTU of 1376.
_TUNNEL_HEADERS_BYTES = 124
# The modulus of nft's random number generator in the loss rule.
_RANDOM_MODULUS = 1_000_000
# The delay line itself must drop nothing while it waits for a core.
_DELAY_LINE_QUEUE_PACKETS = 10_000
_OFFLOADS = ("tx", "sg", "tso", "gso", "gro", "tx-udp-segmentation")


class Condition(NamedTuple):
    """The network conditions under which a tunnel is measured."""

    underlay_mtu: int = 1500
    offloads: bool = True
    """True if each host's eth0 offloads segmentation and checksums, as a NIC does."""
    loss_percent: float = 0.0
    """The percentage of packets dropped at each host's ingress, so in both directions.

    Use it only without offloads; otherwise one drop discards a GSO packet of up to 64 kB.
    """
    ipv6_outside: bool = False
    """True if the underlay uses IPv6 instead of IPv4."""
    ipv6_inside: bool = False
    """True if the addresses inside the tunnel are IPv6."""
    relayed: bool = False
    """True if the two hosts can reach each other only through a third host."""
    servers: int = 1
    """The number of hosts to which the first host sends traffic."""
    congestion_control: str = ""
    """TCP's congestion control algorithm, or empty for the machine's default."""
    gro: bool = True
    """False if the hosts receive each datagram alone, as when a path has broken up a batch."""
    rtt_s: float = 0.0
    """The RTT that a delay line adds. The following fields configure that line."""
    rate_mbit_per_s: float = 0.0
    """The bottleneck's rate in each direction, or 0 for none."""
    queue_s: float = 0.0
    """The bottleneck's queue. With offloads, it admits or drops a GSO batch as a whole."""
    reordered_percent: float = 0.0
    """The percentage of packets that arrive `delay_line.REORDERING_S` late."""

    @property
    def is_pair(self) -> bool:
        """True if the site consists of two hosts, which every tunnel supports."""
        return self.servers == 1 and not self.relayed

    @property
    def inner_mtu(self) -> int:
        return self.underlay_mtu - _TUNNEL_HEADERS_BYTES


class Host:
    """A host of the testbed, with its tunnel process if the tunnel has one."""

    def __init__(
        self, number: int, namespace: Namespace, directory: Path, condition: Condition
    ) -> None:
        self.number = number
        self.name = f"h{number}"
        self.namespace = namespace
        # The namespace that has the address `inner`, and in which clients and servers run.
        self.workload = namespace
        outside = Underlay.ipv6 if condition.ipv6_outside else Underlay.ipv4
        inside = OVERLAY_IPV6 if condition.ipv6_inside else OVERLAY_IPV4
        self.underlay = outside(number)
        self.inner = str(inside[number])
        self.inner_cidr = f"{self.inner}/{inside.prefixlen}"
        self.inner_route = str(ipaddress.ip_network(self.inner))
        self.directory = directory / self.name
        self.directory.mkdir()
        self.log = self.directory / "log"
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, *arguments: str) -> None:
        """Start the tunnel process, and log its output to a file that lasts until teardown."""
        with self.log.open("ab") as log:
            self.process = self.namespace.start(*arguments, stdout=log)

    def wait(self, condition: Callable[[], bool], failure: str) -> None:
        """Poll until the condition holds.

        Raises LabError on timeout or if the tunnel process exits.
        """
        deadline = time.monotonic() + START_TIMEOUT_S
        while not condition():
            self.raise_if_exited()
            if time.monotonic() > deadline:
                waited = f"{failure} within {START_TIMEOUT_S:.0f} s"
                raise LabError(f"{self.name}: {waited}; {self._describe_last_output()}")
            time.sleep(_POLL_S)

    def raise_if_exited(self) -> None:
        """Raise LabError with the last log line if the tunnel process has exited."""
        if self.process is not None and self.process.poll() is not None:
            raise LabError(
                f"{self.name}: the tunnel process exited; {self._describe_last_output()}"
            )

    def endpoint(self, port: int) -> str:
        """Format the underlay address and ``port`` as `host:port`, with brackets for IPv6."""
        return _format_endpoint(self.underlay, port)

    def inner_endpoint(self, port: int) -> str:
        """Format the overlay address and ``port`` as `host:port`, with brackets for IPv6."""
        return _format_endpoint(self.inner, port)

    def configure_device(self, device: str, mtu: int) -> None:
        """Wait for the tunnel's device, bring it up and assign its address.

        Raises LabError on failure.
        """
        self.wait(lambda: self._has_device(device), f"no device {device}")
        self.namespace.ip(
            f"link set {device} mtu {mtu} up", f"addr add {self.inner_cidr} dev {device}"
        )

    def _describe_last_output(self) -> str:
        with contextlib.suppress(OSError):
            if lines := self.log.read_text(errors="replace").splitlines():
                return f"last log line: {lines[-1]}"
        return "its log is empty"

    def _has_device(self, device: str) -> bool:
        return self.namespace.run("ip", "link", "show", device).returncode == 0


class Site:
    """A testbed of a client host, its server hosts, and a relay if the condition requires one.

    Everything is torn down when the site is closed or the benchmark process exits.
    """

    def __init__(self, condition: Condition) -> None:
        """Create the hosts and apply the condition. Raises LabError on failure."""
        self.condition = condition
        self._stack = contextlib.ExitStack()
        try:
            directory = self._stack.enter_context(lab_directory())
            count = 1 + condition.servers
            edges = [(number, count + 1) for number in range(1, count + 1)]
            underlay = self._stack.enter_context(
                Underlay(count + 1, mtu=condition.underlay_mtu, edges=edges)
                if condition.relayed
                else Underlay(count, mtu=condition.underlay_mtu)
            )
            hosts = tuple(
                Host(number, namespace, directory, condition)
                for number, namespace in enumerate(underlay.hosts, start=1)
            )
            self.hosts, self.relays = hosts[:count], hosts[count:]
            self._stack.callback(self._stop)
            for host in (*self.hosts, *self.relays):
                # Leave one address family, or a dual-stack tunnel might choose either.
                unused = "-4" if condition.ipv6_outside else "-6"
                host.namespace.run("ip", unused, "addr", "flush", "dev", "eth0", "scope", "global")
                if not condition.offloads:
                    _turn_off(host.namespace, "eth0", *_OFFLOADS)
                if condition.loss_percent:
                    host.namespace.nft(_build_loss_ruleset(condition.loss_percent))
                if not condition.gro:
                    _turn_off(underlay.hub, port_name(host.number), "tx-udp-segmentation")
            if condition.rtt_s:
                self._insert_delay_line(underlay.hub, port_name(len(hosts)))
        except BaseException:
            self.close()
            raise

    def _insert_delay_line(self, hub: Namespace, port: str) -> None:
        """Connect a port to the hub's bridge through a delay line. Raises LabError on failure."""
        condition = self.condition
        # The port is the server's, or the relay's, which each packet passes in both directions.
        delay_s = condition.rtt_s / (4 if condition.relayed else 2)
        rate, reordered = condition.rate_mbit_per_s * 1e6, condition.reordered_percent / 100
        numbers = map(str, (delay_s, rate, condition.queue_s, reordered))
        command = (sys.executable, "-IS", delay_line.__file__, "near", "far", *numbers)
        process = hub.start(*command, stdout=subprocess.PIPE)
        self._stack.callback(process.communicate)
        self._stack.callback(process.kill)
        assert process.stdout is not None
        if process.stdout.readline() != delay_line.READY:
            lines = process.stdout.read().decode(errors="replace").splitlines() or ["no output"]
            raise LabError(f"the delay line did not start: {lines[-1]}")
        options = f"mtu {condition.underlay_mtu} txqueuelen {_DELAY_LINE_QUEUE_PACKETS} up"
        hub.ip(
            "link add access up type bridge mcast_snooping 0",
            f"link set {port} master access",
            f"link set far master access {options}",
            f"link set near master wire {options}",
        )

    def select_congestion_control(self) -> None:
        """Apply the condition's congestion control to the routes through the tunnel.

        A namespace may have as its default only what the machine allows, but a route may name any.
        A socket option would not do, because a socket that has begun with BBR stays paced.
        """
        algorithm = self.condition.congestion_control
        for host in self.hosts if algorithm else ():
            for other in self.list_peers(host):
                [route] = json.loads(
                    host.workload.run("ip", "-j", "route", "get", other.inner).stdout
                )
                device = route["dev"]
                host.workload.ip(f"route replace {other.inner} dev {device} congctl {algorithm}")

    def list_peers(self, host: Host) -> tuple[Host, ...]:
        """Return the hosts that exchange traffic with ``host``: the servers, or the client."""
        return self.hosts[1:] if host is self.hosts[0] else self.hosts[:1]

    def create_container(self, host: Host) -> Namespace:
        """Create a network namespace in which the host's clients and servers will run."""
        host.workload = self._stack.enter_context(contextlib.closing(Namespace()))
        return host.workload

    def start_switch(self, host: Host) -> OvsInstance:
        """Start an Open vSwitch instance for a host. Raises LabError on failure."""
        switch = OvsInstance(host.namespace, host.directory / "ovs")
        self._stack.callback(switch.close)
        return switch

    def wait_for_connectivity(self) -> None:
        """Wait until every server host replies to a ping through the tunnel.

        Raises LabError on timeout.
        """
        client, *servers = self.hosts
        for server in servers:
            client.wait(partial(_can_ping, client, server), f"no ping reply from {server.name}")

    def close(self) -> None:
        self._stack.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _stop(self) -> None:
        """Kill the tunnel processes.

        Their state disappears with the namespaces and the directory.
        """
        for host in (*self.hosts, *self.relays):
            if host.process is not None:
                host.process.kill()
                host.process.wait()


def _format_endpoint(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def _can_ping(host: Host, other: Host) -> bool:
    return host.workload.run("ping", "-n", "-c", "1", "-W", "1", other.inner).returncode == 0


def _turn_off(namespace: Namespace, device: str, *offloads: str) -> None:
    """Disable a device's offloads. Raises LabError on failure."""
    check_tools(("ethtool", "ethtool"))
    settings = [word for name in offloads for word in (name, "off")]
    done = namespace.run("ethtool", "-K", device, *settings)
    if done.returncode != 0:
        raise LabError(f"ethtool: {' '.join(done.stderr.split())}")


def _build_loss_ruleset(percent: float) -> str:
    """Return an nftables ruleset that drops ``percent`` of the incoming packets at random.

    The lab's own loss emulation is unsuitable. It sets `gso_max_segs 1`, which sockets also honour,
    so bare TCP achieves a tenth of its throughput with device segmentation configured by ethtool.
    """
    lost = round(percent / 100 * _RANDOM_MODULUS)
    return (
        "table netdev loss { chain ingress {"
        " type filter hook ingress device eth0 priority 0;"
        f" numgen random mod {_RANDOM_MODULUS} < {lost} drop; }}; }}"
    )
