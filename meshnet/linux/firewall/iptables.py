"""Maintains meshnet's ACCEPT rules in the FORWARD chain of iptables, nft-based or legacy.

Docker sets that chain's policy to DROP, which no other table can override. The rules are appended,
so Docker's and the operator's rules take precedence. They accept broadly, and `isolation_rules`
confines what they let through. Only bridged traffic that would bypass the chain but for the node's
use of br_netfilter is accepted ahead of the other rules, which were not written for it.

A packet traverses the chains of both backends, and in a container, `iptables` may not be the
backend that the host uses. The node therefore treats each backend that has a filter table.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from meshnet.errors import TapError
from meshnet.ids import Network
from meshnet.linux.commands import run_program
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import IP_FAMILIES

PROGRAMS = {4: "iptables", 6: "ip6tables"}
_LEGACY_TABLES = {
    4: Path("/proc/thread-self/net/ip_tables_names"),
    6: Path("/proc/thread-self/net/ip6_tables_names"),
}
_ACCEPT = "-m comment --comment meshnet -j ACCEPT"


class Backend(NamedTuple):
    """The iptables of one IP version. ``kind`` is "nft" or "legacy"."""

    version: int
    kind: str

    def run(self, args: str) -> str:
        """Run the backend's program and return its output. Raises TapError or OSError."""
        try:
            return run_program(f"{PROGRAMS[self.version]}-{self.kind}", "-w", *args.split())
        except FileNotFoundError:
            if not self._is_default():
                raise
            return run_program(PROGRAMS[self.version], "-w", *args.split())

    def _is_default(self) -> bool:
        is_nft = "nf_tables" in run_program(PROGRAMS[self.version], "--version")
        return is_nft == (self.kind == "nft")


def list_legacy_tables(version: int) -> list[bytes]:
    """Return the names of iptables-legacy's tables, whose changes cause no notification."""
    with contextlib.suppress(OSError):
        return _LEGACY_TABLES[version].read_bytes().split()
    return []


def is_legacy_in_use(version: int) -> bool:
    """Return True if iptables-legacy has a filter table."""
    return b"filter" in list_legacy_tables(version)


def list_backends(tables: Collection[TableId]) -> list[Backend]:
    """Return the backends that have a filter table, given the nftables ``tables``.

    Other backends must not be run, because listing a legacy table would load it.
    """
    backends = [Backend(v, "nft") for v, ip in IP_FAMILIES.items() if (ip, "filter") in tables]
    return backends + [Backend(v, "legacy") for v in IP_FAMILIES if is_legacy_in_use(v)]


def read_forward_chain(backend: Backend) -> tuple[str, ...] | None:
    """Return the lines of `iptables -S FORWARD`, or None on failure."""
    try:
        return tuple(backend.run("-S FORWARD").splitlines())
    except FileNotFoundError:
        return ()
    except TapError:
        return None


def has_foreign_rules(chain: Sequence[str]) -> bool:
    """Return True if a FORWARD chain has more than meshnet's rules and the policy ACCEPT."""
    return any(line != "-P FORWARD ACCEPT" and not line.endswith(_ACCEPT) for line in chain)


def build_bridged_match(bridge: str) -> str:
    """Return the match, in `iptables -S` syntax, for the traffic between a bridge's ports."""
    return f"-i {bridge} -o {bridge}"


def build_accept_matches(
    bridge: str,
    routed: Collection[Network],
    sites: Collection[Network] = (),
    *,
    is_bridging: bool,
    is_exposed: bool,
) -> list[str]:
    """Return the matches, in `iptables -S` syntax, for a bridge and its ``routed`` networks.

    The networks ``sites`` use the host's subnet routes.
    """
    matches = [build_bridged_match(bridge)] if is_bridging else []
    if routed:
        matches.append(f"-o {bridge} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT")
    for network in routed:
        matches.append(f"-s {network} -i {bridge} ! -o {bridge}")
        matches += [f"-d {network} ! -i {bridge} -o {bridge}"] if is_exposed else []
    for network in sites if routed else ():
        source, destination = (f"-{each} {network} " * bool(network.prefixlen) for each in "sd")
        matches.append(f"{source}! -i {bridge} -o {bridge}")
        established = "-m conntrack --ctstate RELATED,ESTABLISHED"
        matches.append(f"{destination}-i {bridge} ! -o {bridge} {established}")
    return matches


def reconcile_accepts(
    backend: Backend,
    chain: Sequence[str],
    matches: Collection[str],
    is_ours: Callable[[str], bool],
    leading: Collection[str] = (),
) -> bool:
    """Accept exactly ``matches`` for the interfaces that ``is_ours`` selects; True if changed.

    ``chain`` is the current FORWARD chain. The ``leading`` matches are accepted too, and a missing
    one is inserted ahead of the chain's other rules. Raises TapError or OSError.
    """
    rules = [line.removeprefix("-A ") for line in chain if line.endswith(_ACCEPT)]
    existing = {rule for rule in rules if is_ours(_parse_bridge(rule))}
    first, last = ({f"FORWARD {match} {_ACCEPT}" for match in each} for each in (leading, matches))
    desired = first | last
    # Adding comes first, so that replacing a rule interrupts no connection.
    changes = {"-I": first - existing, "-A": last - first - existing, "-D": existing - desired}
    for change, changed in changes.items():
        for rule in sorted(changed):
            backend.run(f"{change} {rule}")
    return desired != existing


def _parse_bridge(rule: str) -> str:
    """Return the first interface that one of meshnet's iptables rules names."""
    return next((name for option, name in pairwise(rule.split()) if option in ("-i", "-o")), "")
