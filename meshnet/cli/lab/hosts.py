"""A lab's hosts and underlay: anonymous network namespaces, each held by a sleeping process.

    root namespace: never modified
    hub:   bridge `wire` -- port1 -- port2 -- port3
    host:  eth0 (underlay, the other end of a port), and the devices of its node

A port and eth0 are a veth pair, or two TAP devices joined by the link emulator (link_process.py) if
packets must be delayed. A host's NAT gateway is a separate namespace (nat.py).

Every process dies with the lab (PR_SET_PDEATHSIG, via setpriv), so the kernel removes the
namespaces even after kill -9. With `ip netns add` they would persist, and need unique names.
"""

from __future__ import annotations

import contextlib
import errno
import ipaddress
import os
import select
import shutil
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO

from meshnet.cli.lab import link_process, nat
from meshnet.cli.lab.impairments import Impairments
from meshnet.cli.lab.partitions import Partitions, build_hub_rules, port_name
from meshnet.cli.lab.topology import Edge, neighbours
from meshnet.errors import MeshError
from meshnet.linux.privileges import explain_denial
lazy from meshnet.linux.netns import NetworkNamespace, get_netns_path

UNDERLAY_IPV4 = ipaddress.ip_network("192.0.2.0/24")  # RFC 5737 TEST-NET-1
UNDERLAY_IPV6 = ipaddress.ip_network("2001:db8:1::/64")  # RFC 3849
MAX_HOSTS = 200

OPEN_VSWITCH = ("ovs-vswitchd", "openvswitch-switch")
"""The Open vSwitch daemon and its Debian package, as `check_tools` takes them."""
_REQUIRED_TOOLS = {"ip": "iproute2", "setpriv": "util-linux", "unshare": "util-linux"}
# prctl(2): the child dies with the thread that started it, so create labs on a long-lived thread.
_DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")
_WAIT_S = 10.0


class LabError(MeshError):
    """A lab operation failed. The one-line message includes the remedy."""


def iter_attempts(timeout_s: float, interval_s: float) -> Iterator[None]:
    """Yield immediately, and then after each interval until ``timeout_s`` has passed."""
    deadline = time.monotonic() + timeout_s
    yield
    while time.monotonic() < deadline:
        time.sleep(interval_s)
        yield


def check_tools(*extra: tuple[str, str]) -> None:
    """Check for the required tools; raise LabError that names the Debian packages to install."""
    needed = {**_REQUIRED_TOOLS, **dict(extra)}
    missing = sorted({package for tool, package in needed.items() if shutil.which(tool) is None})
    if missing:
        raise LabError(f"missing tools; install the package(s): {' '.join(missing)}")


class Namespace:
    """An anonymous network namespace, kept alive by a holder process."""

    def __init__(self) -> None:
        self._holder = subprocess.Popen(
            [*_DIE_WITH_PARENT, "unshare", "--net", "sleep", "infinity"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            self._wait_until_unshared()
        except BaseException:
            self.close()
            raise
        self.ip("link set lo up")

    @property
    def pid(self) -> int:
        """The holder process's PID; ``nsenter -t PID -n`` enters the namespace."""
        return self._holder.pid

    def get_enter_command(self) -> str:
        """Return the shell command with which this user enters the namespace."""
        # Other terminals are outside a rootless lab's user namespace.
        outside = Path("/proc/self/uid_map").read_text(encoding="ascii").split()
        user = "" if outside[:2] == ["0", "0"] else " -U --preserve-credentials"
        return f"nsenter -t {self.pid}{user} -n"

    def command(self, *arguments: str) -> list[str]:
        """Return a command line that runs ``arguments`` in this namespace."""
        return ["nsenter", "-t", str(self.pid), "-n", "--", *arguments]

    def run(self, *arguments: str, timeout_s: float = 60.0) -> subprocess.CompletedProcess[str]:
        """Run a command in the namespace and capture its output, without checking its status."""
        return subprocess.run(
            [*_DIE_WITH_PARENT, *self.command(*arguments)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def start(
        self, *arguments: str, stdout: IO[bytes] | int = subprocess.DEVNULL
    ) -> subprocess.Popen[bytes]:
        """Start a process in the namespace that dies with the lab."""
        return subprocess.Popen(
            [*_DIE_WITH_PARENT, *self.command(*arguments)],
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=subprocess.STDOUT,
            # Only the lab receives Ctrl-C, so that it can stop its processes in order.
            start_new_session=True,
        )

    def ip(self, *commands: str) -> None:
        """Run ``ip -batch`` commands in the namespace. Raises LabError with ip's error output."""
        self._run_with_input(("ip", "-batch", "-"), "\n".join(commands) + "\n")

    def nft(self, rules: str) -> None:
        """Load nftables rules atomically in the namespace. Raises LabError with nft's error."""
        check_tools(("nft", "nftables"))
        self._run_with_input(("nft", "-f", "-"), rules)

    def close(self) -> None:
        """Kill the network namespace's holder process; the kernel frees it once it is unused."""
        self._holder.kill()
        self._holder.wait()
        if self._holder.stderr is not None:
            self._holder.stderr.close()

    def _run_with_input(self, arguments: Sequence[str], lines: str) -> None:
        result = subprocess.run(
            self.command(*arguments),
            input=lines,
            capture_output=True,
            text=True,
            timeout=_WAIT_S,
            check=False,
        )
        if result.returncode != 0:
            raise LabError(f"{arguments[0]}: {' '.join(result.stderr.split())}")

    def _wait_until_unshared(self) -> None:
        ours, holder = Path("/proc/self/ns/net").readlink(), Path(f"/proc/{self.pid}")
        for _ in iter_attempts(_WAIT_S, 0.005):
            if self._holder.poll() is not None:
                output = self._holder.stderr.read().decode() if self._holder.stderr else ""
                reason, remedy = " ".join(output.split()), explain_denial("SYS_ADMIN")
                if os.strerror(errno.ENOSPC) in reason:
                    remedy = "raise the host's sysctl user.max_net_namespaces"
                raise LabError(f"cannot create a network namespace ({reason}): {remedy}")
            with contextlib.suppress(OSError):
                is_unshared = (holder / "ns/net").readlink() != ours
                if is_unshared and (holder / "comm").read_bytes() == b"sleep\n":
                    return
        raise LabError("timed out creating a network namespace")


class Underlay(contextlib.ExitStack):
    """An emulated underlay: a hub bridge and ``count`` dual-stack hosts, each in a namespace.

    With ``edges``, a host has routes only to its neighbours; otherwise all share one subnet. A host
    in ``behind_nat`` has no IPv6, and its own NAT gateway holds its underlay IPv4 address. That
    gateway is port-restricted, unless ``nat_kinds`` has another kind for the host.
    """

    def __init__(
        self,
        count: int,
        *,
        mtu: int = 1500,
        edges: list[Edge] | None = None,
        impairments: Impairments = Impairments(),  # noqa: B008  (immutable)
        behind_nat: Collection[int] = (),
        nat_kinds: Mapping[int, str] | None = None,
    ) -> None:
        super().__init__()
        if not 1 <= count <= MAX_HOSTS:
            raise LabError(f"invalid host count {count}: use 1 to {MAX_HOSTS}")
        self._edges = edges
        self._mtu = mtu
        self._impairments = impairments
        self._rebind_counts = dict.fromkeys(sorted(behind_nat), 0)
        self.nat_kinds = {**dict.fromkeys(behind_nat, nat.DEFAULT_KIND), **(nat_kinds or {})}
        self.cuts = Partitions()
        self.hosts: list[Namespace] = []
        self.gateways: dict[int, Namespace] = {}
        self.emulator: subprocess.Popen[bytes] | None = None
        try:
            self.hub = self._new_namespace()
            self.hub.ip("link add wire type bridge mcast_snooping 0", "link set wire up")
            if impairments.needs_emulator:
                self.emulator = self._start_emulator(count)
            for number in range(1, count + 1):
                self.hosts.append(self._new_host(number))
            if impairments.loss_percent:
                self._apply(self.cuts)
        except BaseException:
            self.close()
            raise

    @staticmethod
    def ipv4(number: int) -> str:
        """Return the underlay IPv4 address of host ``number`` (counted from 1)."""
        return str(UNDERLAY_IPV4[number])

    @staticmethod
    def ipv6(number: int) -> str:
        return str(UNDERLAY_IPV6[number])

    def cut(self, first: int, second: int | None = None) -> None:
        """Silently drop all packets of one host, or between two, until healed. Raises LabError."""
        self._apply(self.cuts.with_cut(first, second))

    def block_udp(self, first: int, second: int | None = None, direction: str = "both") -> None:
        """Drop a host's UDP traffic with all hosts or one, until healed. Raises LabError.

        ``direction`` is "both", or "in" or "out" as seen from ``first``.
        """
        others = {second} if second is not None else set(range(1, len(self.hosts) + 1)) - {first}
        outbound = {(first, other) for other in others if direction != "in"}
        inbound = {(other, first) for other in others if direction != "out"}
        self._apply(self.cuts.replaced(udp=self.cuts.udp | outbound | inbound))

    def heal(self, first: int | None = None, second: int | None = None) -> None:
        """Heal all network partitions, those of one host, or one between two. Raises LabError."""
        self._apply(Partitions() if first is None else self.cuts.healed(first, second))

    def rebind(self, number: int) -> None:
        """Flush a host's NAT mappings, so that new ones use other ports. Raises LabError."""
        gateway = self.gateways[number]
        self._rebind_counts[number] += 1
        gateway.nft(
            nat.build_gateway_rules(number, self.nat_kinds[number], self._rebind_counts[number])
        )
        try:
            with NetworkNamespace(get_netns_path(gateway.pid)) as inside, inside.entered():
                nat.flush_conntrack()
        except OSError as error:
            raise LabError(f"cannot flush the NAT mappings: {error}") from None

    def _new_namespace(self) -> Namespace:
        namespace = Namespace()
        self.callback(namespace.close)
        return namespace

    def _new_host(self, number: int) -> Namespace:
        host = self._new_namespace()
        if number in self._rebind_counts:
            self.gateways[number] = self._new_gateway(number, host)
        else:
            bits = 128 if self._edges is not None else UNDERLAY_IPV6.prefixlen
            others = neighbours(self._edges or [], number)
            self._connect_to_hub(
                number,
                host,
                f"addr add {self.ipv6(number)}/{bits} dev eth0 nodad",
                *(f"route add {self.ipv6(other)}/128 dev eth0" for other in others),
            )
        return host

    def _new_gateway(self, number: int, host: Namespace) -> Namespace:
        gateway = self._new_namespace()
        self._connect_to_hub(number, gateway)
        gateway.ip(
            f"link add inside mtu {self._mtu} type veth"
            f" peer name eth0 mtu {self._mtu} netns {host.pid}",
            "link set inside up",
            f"addr add {nat.gateway_ipv4(number)}/{nat.INSIDE_BITS} dev inside",
        )
        host.ip(
            "link set eth0 up",
            f"addr add {nat.inside_ipv4(number)}/{nat.INSIDE_BITS} dev eth0",
            f"route add default via {nat.gateway_ipv4(number)}",
        )
        gateway.nft(nat.build_gateway_rules(number, self.nat_kinds[number], rebind_count=0))
        result = gateway.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        if result.returncode != 0:
            raise LabError(
                f"cannot enable forwarding on a NAT gateway ({result.stderr.strip()}): "
                "in a container, pass --privileged, which makes /proc/sys writable"
            )
        return gateway

    def _connect_to_hub(self, number: int, namespace: Namespace, *extra: str) -> None:
        """Connect a namespace to the hub as host ``number``, then run extra `ip` commands in it."""
        port, mtu = port_name(number), self._mtu
        join = f"link set {port} master wire up"
        if self.emulator is None:
            create = f"link add {port} mtu {mtu} type veth peer name eth0 mtu {mtu}"
            self.hub.ip(f"{create} netns {namespace.pid}", join)
        else:
            self.hub.ip(
                f"link set {port} mtu {mtu}",
                f"link set {link_process.far_name(number)} mtu {mtu}",
                f"link set {link_process.far_name(number)} netns {namespace.pid} name eth0",
                join,
            )
        if self._impairments.loss_percent:
            # Otherwise nftables drops or passes a whole GSO super-frame of up to 64 kB.
            namespace.ip("link set eth0 gso_max_segs 1")
        bits = 32 if self._edges is not None else UNDERLAY_IPV4.prefixlen
        others = neighbours(self._edges or [], number)
        namespace.ip(
            "link set eth0 up",
            f"addr add {self.ipv4(number)}/{bits} dev eth0",
            *(f"route add {self.ipv4(other)}/32 dev eth0" for other in others),
            *extra,
        )

    def _start_emulator(self, count: int) -> subprocess.Popen[bytes]:
        process = self.hub.start(
            sys.executable,
            *link_process.build_arguments(count, self._impairments),
            stdout=subprocess.PIPE,
        )
        self.callback(process.communicate)
        self.callback(process.kill)
        assert process.stdout is not None
        # A start-up error arrives through the same pipe.
        if not select.select([process.stdout], (), (), _WAIT_S)[0]:
            raise LabError("the link emulator did not start in time")
        if process.stdout.readline() != link_process.READY:
            output = process.stdout.read().decode(errors="replace").splitlines()
            reason = output[-1] if output else "no output"
            raise LabError(f"the link emulator did not start: {reason}")
        return process

    def _apply(self, cuts: Partitions) -> None:
        self.hub.nft(build_hub_rules(cuts, self._impairments.loss_percent))
        self.cuts = cuts


def terminate(processes: Sequence[subprocess.Popen[bytes]], *, timeout_s: float = 5.0) -> None:
    """Send SIGTERM to the processes, and kill any that are still running after the timeout."""
    for process in processes:
        process.terminate()
    deadline = time.monotonic() + timeout_s
    for process in processes:
        try:
            process.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
