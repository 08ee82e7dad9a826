"""Gives a command outbound access to the host's network, through pasta(1) or slirp4netns(1).

That program translates the packets of a second TAP device into socket calls on the host. The
command uses its overlay addresses on that device too, because cluster software advertises the
source address of the default route.

Each program's class has the next hop of the default route by IP version (``gateways``), and builds
a command that creates `DEVICE` in the network namespace that is its standard input. That command
writes to ``ready`` once the device exists.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from ipaddress import ip_address, ip_interface
from pathlib import Path
from typing import IO

from meshnet.errors import FastPathError, JoinError
from meshnet.features.ipam import Addresses
from meshnet.features.programs import namespaces
from meshnet.ids import Address, Network
from meshnet.linux import links
from meshnet.linux.addresses import add_address, host_addresses
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.tables import IP_FAMILIES
from meshnet.linux.netlink import apply_batch
from meshnet.linux.routing import routes

_LINK_LOCAL = ip_interface("fe80::10/64")
# For an IP version in which the command has no overlay address.
_FALLBACK_SOURCES = {4: ip_address("169.254.32.2"), 6: ip_address("fd6d:6573:686e::2")}
# Either program starts within milliseconds, except on a busy host.
_START_TIMEOUT_S = 20.0
_START_POLL_S = 0.01
# The overlay rarely gains a network.
_POLL_INTERVAL_S = 1.0
_TABLE = "meshnet_egress"
# input: a translator may deliver any sender's datagrams to a port that the command has used.
# forward: a new namespace inherits net.ipv4.ip_forward from the host.
# postrouting: a socket that is bound to the device bypasses the routes.
# pasta sends all replies to the last source address that it saw, even to `::`.
_RULES = """
table inet {table}
delete table inet {table}
table inet {table} {{
  chain input {{
    type filter hook input priority filter;
    iifname != "{device}" accept
    ct state established,related accept
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    drop
  }}
  chain forward {{
    type filter hook forward priority filter; policy drop;
  }}
  chain postrouting {{
    type filter hook postrouting priority filter;
    oifname != "{device}" accept
    ip6 saddr :: drop
    icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
    ip daddr {{ 0.0.0.0/8, 127.0.0.0/8, 224.0.0.0/4, 255.255.255.255 }} drop
    ip6 daddr {{ ::/64, fe80::/10, ff00::/8 }} drop
    {overlay}
  }}
}}
"""
DEVICE = "egress0"
# The maximum of both programs. A smaller MTU would cause IP fragments, which pasta drops.
MTU = 65520
# An older pasta repeats or truncates the reply to a client that has half-closed its connection.
_MIN_PASTA_DATE = "20250503"
_VERSION_TIMEOUT_S = 10.0
# Newer versions of pasta close all inherited descriptors except the standard streams.
_NETNS = "/proc/self/fd/0"
# The scopes in /proc/net/if_inet6 (net/ipv6.h).
_SCOPE_GLOBAL, _SCOPE_LINK = "00", "20"


class Pasta:
    """pasta(1), from the package passt."""

    name = "pasta"
    # pasta answers ARP and neighbour discovery for any address.
    gateways: Mapping[int, Address] = {4: ip_address("169.254.32.1"), 6: ip_address("fe80::1")}

    def build_command(self, sources: Mapping[int, Address], ready: IO[bytes]) -> list[str]:
        command = [
            *(self.name, "--foreground", "--quiet", "--pid", ready.name),
            *("--ns-ifname", DEVICE, "--mac-addr", "02:6d:00:00:00:01"),
            # By default, pasta forwards all bound ports in both directions.
            *("--tcp-ports", "none", "--udp-ports", "none", "--tcp-ns", "none", "--udp-ns", "none"),
            "--no-map-gw",  # The gateway's address would otherwise lead to the host's loopback.
            *("--no-dhcp", "--no-dhcpv6", "--no-ra"),
            *("--runas", "0:0"),  # pasta would change to nobody, who cannot enter root's namespace.
            *("--netns", _NETNS, "--no-netns-quit"),
            # With an explicit interface, pasta needs no default route. It binds no socket to it.
            *("--interface", _find_ipv6_interface() or "lo"),
        ]
        for version, source in sources.items():
            command += "--address", str(source), "--gateway", str(self.gateways[version])
        return command if 6 in sources else [*command, "--ipv4-only"]


class Slirp4netns:
    """slirp4netns(1)."""

    name = "slirp4netns"
    # libslirp takes the second address of each of its networks, and accepts any source address.
    gateways: Mapping[int, Address] = {4: ip_address("169.254.33.2"), 6: ip_address("fe80::2")}

    def build_command(self, sources: Mapping[int, Address], ready: IO[bytes]) -> list[str]:
        return [
            *(self.name, "--ready-fd", str(ready.fileno()), "--mtu", str(MTU)),
            *("--cidr", "169.254.33.0/24", *(["--enable-ipv6"] if 6 in sources else [])),
            # Both addresses would otherwise lead to the host's loopback.
            *("--disable-host-loopback", "--disable-dns"),
            *("--enable-sandbox", "--enable-seccomp"),
            *("--netns-type", "path", _NETNS, DEVICE),
        ]


def _select_translator() -> Pasta | Slirp4netns:
    """Return slirp4netns, else a current pasta. Raises JoinError.

    On a heavily loaded host, pasta 2025-05-03 can stall a bulk upload, or deliver it incorrectly.
    """
    if shutil.which(Slirp4netns.name) is not None:
        return Slirp4netns()
    if shutil.which(Pasta.name) is None:
        raise JoinError("--egress needs slirp4netns or pasta: install slirp4netns or passt")
    if _read_pasta_date() < _MIN_PASTA_DATE:
        raise JoinError(
            "--egress cannot use this version of pasta, which corrupts the reply to a client "
            "that half-closes its TCP connection: install slirp4netns"
        )
    return Pasta()


def _read_pasta_date() -> str:
    """Return the date in pasta's version as YYYYMMDD, or "" if it has none, as in Debian 12."""
    with contextlib.suppress(OSError, subprocess.SubprocessError), contextlib.ExitStack() as stack:
        # Some versions exit without flushing their output, unless it goes to a terminal.
        reader, terminal = os.openpty()
        stack.callback(os.close, reader)
        stack.callback(os.close, terminal)
        command = [Pasta.name, "--version"]
        subprocess.run(command, stdout=terminal, stderr=terminal, timeout=_VERSION_TIMEOUT_S)
        os.write(terminal, b"\n")  # The read must not block if pasta has printed nothing.
        # Upstream writes 2025_05_03, and the distributions 20250503.
        if date := re.search(rb"20\d\d_?\d\d_?\d\d", os.read(reader, 4096)):
            return date[0].replace(b"_", b"").decode()
    return ""


def _find_ipv6_interface() -> str | None:
    """Return an interface with the link-local address that pasta needs, if the host uses IPv6."""
    with contextlib.suppress(FileNotFoundError):
        rows = map(str.split, Path("/proc/thread-self/net/if_inet6").read_text().splitlines())
        by_scope = {row[3]: row[5] for row in rows}
        if _SCOPE_GLOBAL in by_scope:
            return by_scope.get(_SCOPE_LINK)
    return None


class EgressGateway:
    """A process of pasta or slirp4netns, with routes and a firewall in the program's namespace."""

    def __init__(self, netns_fd: int, warn: Callable[[str], None]) -> None:
        self._netns_fd, self._warn = netns_fd, warn
        self._excluded: set[Network] = set()
        self._stack = contextlib.ExitStack()

    async def start(self, addresses: Addresses, own: Sequence[Address]) -> None:
        """Start the process, and add the default routes. Raises MeshError or OSError."""
        translator = await asyncio.to_thread(_select_translator)
        await self._exclude_overlay(addresses)
        sources = _FALLBACK_SOURCES | {each.version: each for each in own}
        has_ipv6 = await asyncio.to_thread(links.has_ipv6, "default")
        if not (has_ipv6 and _find_ipv6_interface()):
            del sources[6]
        self._name = translator.name
        with tempfile.NamedTemporaryFile(buffering=0) as ready:
            self._spawn(translator.build_command(sources, ready), ready.fileno())
            for _ in range(round(_START_TIMEOUT_S / _START_POLL_S)):
                if os.fstat(ready.fileno()).st_size:
                    return await asyncio.to_thread(_configure_device, sources, translator.gateways)
                if self._process.poll() is not None:
                    break
                await asyncio.sleep(_START_POLL_S)
        remedy = "check that it works for this user, or omit --egress"
        raise JoinError(f"cannot start {self._name} ({self._explain_failure()}): {remedy}")

    async def run(self, addresses: Addresses) -> None:
        """Maintain the firewall, and warn if the process exits. Raises MeshError."""
        while self._process.poll() is None:
            await self._exclude_overlay(addresses)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(addresses.news.wait(), _POLL_INTERVAL_S)
        reason = f"{self._name} has exited with status {self._process.returncode}"
        self._warn(f"the command has lost the host's network, as {reason}: restart the command")
        await asyncio.Event().wait()

    def close(self) -> None:
        """Stop the process if it runs, which removes its device."""
        self._stack.close()

    def _spawn(self, command: Sequence[str], ready_fd: int) -> None:
        self._log = self._stack.enter_context(tempfile.TemporaryFile("w+", errors="replace"))  # noqa: SIM115
        self._process = subprocess.Popen(
            command,
            stdin=self._netns_fd,
            stdout=subprocess.DEVNULL,
            stderr=self._log,
            pass_fds=(ready_fd,),
            preexec_fn=namespaces.exit_with_parent,
        )
        self._stack.callback(self._process.wait)
        self._stack.callback(self._process.kill)

    def _explain_failure(self) -> str:
        if self._process.returncode is None:
            return "timed out"
        self._log.seek(0)
        # Without /dev/log, Debian 12's pasta adds a complaint to each message.
        lines = [line.strip() for line in self._log if line.strip() and "syslog" not in line]
        return lines[-1] if lines else f"exit status {self._process.returncode}"

    async def _exclude_overlay(self, addresses: Addresses) -> None:
        """Keep overlay destinations from the process, which would reach them as the host."""
        static = (each.network for each in host_addresses() if each.ours)
        networks = {*self._excluded, *addresses.ranges, addresses.twins.network, *static}
        tables = await asyncio.to_thread(nftables.list_tables) if self._excluded else ()
        if networks != self._excluded or all(each.name != _TABLE for each in tables):
            await asyncio.to_thread(_load_firewall, networks)
            self._excluded = networks


def _load_firewall(overlay: Collection[Network]) -> None:
    drops = "\n".join(f"{IP_FAMILIES[each.version]} daddr {each} drop" for each in overlay)
    try:
        nftables.load(_RULES.format(table=_TABLE, device=DEVICE, overlay=drops))
    except FastPathError as error:
        remedy = "install the package nftables, or omit --egress"
        raise JoinError(f"cannot load the firewall for --egress ({error}): {remedy}") from None
    for network in overlay:  # These routes make a connection fail instead of timing out.
        if network.version == 4 or links.has_ipv6("lo"):
            route = routes.Route(network, routes.RTN_UNREACHABLE, priority=routes.METRIC)
            apply_batch([routes.build_replace_request(route)])


def _configure_device(sources: Mapping[int, Address], gateways: Mapping[int, Address]) -> None:
    index = socket.if_nametoindex(DEVICE)
    links.set_link(index, up=True, mtu=MTU)
    for source in sources.values():
        if source.version == 6:  # The kernel's own link-local address is tentative for a second.
            add_address(DEVICE, _LINK_LOCAL)
        add_address(DEVICE, ip_interface(source))
        route = routes.build_default_route(gateways[source.version], source, index)
        apply_batch([routes.build_replace_request(route)])
