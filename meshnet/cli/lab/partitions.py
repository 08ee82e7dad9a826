"""Network partitions in a lab, enforced by nftables rules on the hub's bridge.

Packets are dropped silently, with no RST, FIN or ICMP. Dropping on the host would instead give the
sender ENOBUFS, and ping would retry. The rules apply to each copy of a broadcast, so a partition
also blocks ARP.
"""

from __future__ import annotations

from meshnet.cli.lab.topology import Edge
from meshnet.values import Value

# The range of nft's random number, large enough to represent a loss of 0.0001 %.
_DRAWS = 1_000_000


class Partitions(Value):
    """A lab's partitions: fully isolated hosts and separated pairs, by host number."""

    hosts: frozenset[int] = frozenset()
    pairs: frozenset[Edge] = frozenset()
    udp: frozenset[Edge] = frozenset()
    """The (source, destination) pairs between which only UDP is dropped."""

    def with_cut(self, first: int, second: int | None = None) -> Partitions:
        """Return a copy of the network partitions that cuts ``first`` from ``second``, or all."""
        if second is None:
            return self.replaced(hosts=self.hosts | {first})
        return self.replaced(pairs=self.pairs | {_pair(first, second)})

    def healed(self, first: int, second: int | None = None) -> Partitions:
        """Return the network partitions minus those of ``first``, or its one with ``second``."""
        if second is None:
            remaining = (pair for pair in self.pairs if first not in pair)
            udp = (pair for pair in self.udp if first not in pair)
            return Partitions(self.hosts - {first}, frozenset(remaining), frozenset(udp))
        both = {(first, second), (second, first)}
        return Partitions(self.hosts, self.pairs - both, self.udp - both)

    def partners(self, number: int) -> list[int]:
        """Return the lab hosts that a pairwise network partition cuts off from host ``number``."""
        return sorted(b if a == number else a for a, b in self.pairs if number in (a, b))


def port_name(number: int) -> str:
    """Return the name of the underlay bridge port to which lab host ``number`` is connected."""
    return f"port{number}"


def build_hub_rules(cuts: Partitions, loss_percent: float) -> str:
    """Build the nftables script that replaces the hub's partition and packet loss rules."""
    hosts = [port_name(number) for number in sorted(cuts.hosts)]
    pairs = [
        f"{port_name(a)} . {port_name(b)}"
        for first, second in sorted(cuts.pairs)
        for a, b in ((first, second), (second, first))
    ]
    # br_netfilter would skip a chain of priority 0 (br_nf_hook_thresh in br_netfilter_hooks.c).
    rules = ["type filter hook forward priority filter; policy accept;"]
    if hosts:
        rules += [f"{side} {{ {', '.join(hosts)} }} drop" for side in ("iifname", "oifname")]
    if pairs:
        rules.append(f"iifname . oifname {{ {', '.join(pairs)} }} drop")
    if cuts.udp:
        paths = ", ".join(f"{port_name(a)} . {port_name(b)}" for a, b in sorted(cuts.udp))
        rules.append(f"iifname . oifname {{ {paths} }} meta l4proto udp drop")
    if loss_percent:
        lost = round(loss_percent / 100 * _DRAWS)
        # nft rejects a comparison with a value outside the generator's range.
        rules.append(f"numgen random mod {_DRAWS} < {lost} drop" if lost < _DRAWS else "drop")
    return "\n".join(
        (
            # Declare the table first, because deleting a missing table is an error.
            "table bridge lab",
            "delete table bridge lab",
            "table bridge lab {",
            "chain wire {",
            *rules,
            "}",
            "}",
        )
    )


def _pair(first: int, second: int) -> Edge:
    return min(first, second), max(first, second)
