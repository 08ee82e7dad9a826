"""Finds the rule that drops a connection's first packet, by tracing a probe with nftrace.

A temporary table marks the probes at the start of each hook, and drops them after all other chains,
so that none is delivered. It is not permanent, because while any rule sets nftrace, the kernel
hashes every packet in every base chain (nft_trace_init in Linux). Only a probe that the host sends
to itself leaves a conntrack entry, which expires.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from meshnet._util.socket_buffers import set_buffer_size
from meshnet.ids import Address
from meshnet.linux.firewall import iptables, nftables
from meshnet.linux.firewall.probes import PROBE_TTL, pack_probe
from meshnet.linux.firewall.tables import IP_FAMILIES, build_removal_script, build_table_id
from meshnet.linux.netlink import (
    NETLINK_NETFILTER,
    NETLINK_NO_ENOBUFS,
    NFGENMSG,
    SOL_NETLINK,
    parse_attrs,
    parse_messages,
    parse_str,
)

MAX_PROBES = 64
"""The number of source ports that the table matches."""
LEGACY = "iptables-legacy"
"""Stands for a rule of that firewall, which emits no trace events."""

# Each probe has its own source port, above the kernel's ephemeral ports.
_FIRST_PORT = 61800
# linux/netfilter/nfnetlink.h, linux/netfilter/nf_tables.h
_TRACE_GROUP = 1 << 8  # NFNLGRP_NFTRACE
_TABLE, _CHAIN, _HANDLE, _VERDICT, _ID, _TRANSPORT_HEADER, _POLICY = 1, 2, 3, 5, 6, 9, 16
_VERDICT_CODE, _DROP = 1, 0
_FAMILIES = {number: name for name, number in nftables.FAMILIES.items()}
# With receive packet steering, another CPU processes a probe after the write has returned.
_WAIT_S = 0.2
_MAX_WAIT_FOR_LOCK_S = 2.0
_BUFFER_BYTES = 2**20
# More than the buffer holds. An operator's own trace could keep the socket readable.
_MAX_EVENTS = 4096
_HOOKS = ("prerouting", "input", "forward", "output")
_CHAIN_TEMPLATE = "chain {name} {{ type filter hook {hook} priority {priority}; {rule}; }}\n"

_lock = threading.Lock()


class Probe(NamedTuple):
    """A connection's first packet. It enters in a frame for ``mac``, or else the host sends it."""

    source: Address
    destination: Address
    protocol: str
    port: int
    mac: bytes = b""


class Fate(NamedTuple):
    """What became of a probe. If it has not passed, ``rule`` names what dropped it, or is empty."""

    has_passed: bool = False
    rule: str = ""


def trace_probes(
    interface: str, probes: Sequence[Probe], write_frames: Callable[[Iterable[bytes]], object]
) -> list[Fate]:
    """Return the fates of up to `MAX_PROBES` probes. Raises OSError or FastPathError."""
    fates, finished = [Fate()] * len(probes), set[int]()
    numbers: dict[bytes, int] = {}

    def record(family: str, event: dict[int, bytes]) -> None:
        if header := event.get(_TRANSPORT_HEADER):  # Only a base chain's first event has it.
            numbers[event[_ID]] = int.from_bytes(header[:2]) - _FIRST_PORT
        number = numbers.get(event[_ID], -1)
        if not 0 <= number < len(probes) or number in finished:
            return
        table, chain = parse_str(event[_TABLE]), parse_str(event[_CHAIN])
        is_ours = table.startswith(nftables.TRACE_PREFIX)
        verdict = event.get(_POLICY) or dict(parse_attrs(event[_VERDICT]))[_VERDICT_CODE]
        if int.from_bytes(verdict) == _DROP:
            finished.add(number)
            rule = f"rule {int.from_bytes(event[_HANDLE])}" if _HANDLE in event else "the policy"
            fates[number] = Fate(is_ours, f"{rule} of the chain {family} {table} {chain}")
        elif is_ours and chain != "early_prerouting":  # Routing has accepted the probe.
            is_legacy = iptables.is_legacy_in_use(probes[number].source.version)
            fates[number] = Fate(rule=LEGACY if is_legacy else "")

    def receive(events: socket.socket, count: int, timeout_s: float) -> None:
        events.settimeout(timeout_s)
        with contextlib.suppress(BlockingIOError, TimeoutError):
            for _ in range(_MAX_EVENTS):
                if len(finished) == count:
                    return
                for _, body in parse_messages(events.recv(nftables.MAX_NOTIFICATION_BYTES)):
                    record(_FAMILIES.get(body[0], ""), dict(parse_attrs(body[NFGENMSG.size :])))

    with _hold_table(interface, {each.source.version for each in probes}), _listen() as events:
        for number, probe in enumerate(probes):
            _send(probe, _FIRST_PORT + number, write_frames)
            receive(events, number + 1, 0)
        receive(events, len(probes), _WAIT_S)
    return fates


@contextlib.contextmanager
def _hold_table(interface: str, versions: Iterable[int]) -> Iterator[None]:
    tables = {v: build_table_id(IP_FAMILIES[v], "trace", interface) for v in versions}
    script = build_removal_script(tables.values())
    for version, table in tables.items():
        ports = f"{_FIRST_PORT}-{_FIRST_PORT + MAX_PROBES - 1}"
        ttl = "ip ttl" if version == 4 else "ip6 hoplimit"
        match = f"meta l4proto {{ tcp, udp }} th sport {ports} {ttl} <= {PROBE_TTL}"
        chains = [(f"early_{hook}", hook, -2000, f"{match} meta nftrace set 1") for hook in _HOOKS]
        chains += [(f"late_{hook}", hook, 2000, f"{match} drop") for hook in ("input", "forward")]
        # A probe for the host itself has yet to pass the input hook. After DNAT, only postrouting
        # sees the new output interface.
        chains.append(("late_output", "postrouting", -2000, f'{match} oifname != "lo" drop'))
        body = "".join(
            _CHAIN_TEMPLATE.format(name=name, hook=hook, priority=priority, rule=rule)
            for name, hook, priority, rule in chains
        )
        script += f"table {table.family} {table.name} {{\n{body}}}\n"
    if not _lock.acquire(timeout=_MAX_WAIT_FOR_LOCK_S):
        raise TimeoutError("other diagnoses are in progress")
    try:
        nftables.load(script)
        try:
            yield
        finally:
            nftables.load(build_removal_script(tables.values()))
    finally:
        _lock.release()


@contextlib.contextmanager
def _listen() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER) as events:
        events.setsockopt(SOL_NETLINK, NETLINK_NO_ENOBUFS, 1)
        set_buffer_size(events, socket.SO_RCVBUF, _BUFFER_BYTES)
        events.bind((0, _TRACE_GROUP))
        yield events


def _send(probe: Probe, port: int, write_frames: Callable[[Iterable[bytes]], object]) -> None:
    is_tcp = probe.protocol == "tcp"
    if probe.mac:
        protocol = socket.IPPROTO_TCP if is_tcp else socket.IPPROTO_UDP
        ends = probe.source, probe.destination
        write_frames([pack_probe(probe.mac, *ends, protocol, probe.port, port)])
        return
    family, option = socket.AF_INET, (socket.IPPROTO_IP, socket.IP_TTL)
    if probe.source.version == 6:
        family, option = socket.AF_INET6, (socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS)
    # A drop, or the lack of a route, fails the call. The trace tells them apart.
    with (
        socket.socket(family, socket.SOCK_STREAM if is_tcp else socket.SOCK_DGRAM) as client,
        contextlib.suppress(OSError),
    ):
        client.setblocking(False)
        client.setsockopt(*option, PROBE_TTL)
        if family == socket.AF_INET6:  # The table would miss a probe for an IPv4-mapped address.
            client.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        client.bind(("", port))
        client.connect((str(probe.destination), probe.port))
        client.send(b"")
