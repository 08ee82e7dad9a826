"""Deletes the conntrack entries whose address translation no longer matches the subnet routes."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator
from ipaddress import ip_address

from meshnet.ids import Network
from meshnet.linux.firewall import conntrack, nftables
from meshnet.linux.firewall.isolation_rules import NAT
from meshnet.linux.firewall.tables import IP_FAMILIES, build_table_id


def delete_withdrawn_flows(
    interface: str,
    withdrawn: Collection[Network],
    served: Collection[Network],
    overlay: Collection[Network],
) -> None:
    """Delete the clients' source NAT entries, which outlive their rules. Raises OSError."""
    local: set[bytes] = set()  # Egress NAT serves these containers without a subnet route.

    def is_stale(flow: conntrack.Flow) -> bool:
        client, _, server, _ = flow.original
        return (
            client != flow.reply.destination
            and server == flow.reply.source
            and client not in local
            and _is_within(client, overlay)
            and _is_within(server, withdrawn)
            and not _is_within(server, served)
        )

    with _suppress_missing_subsystem():
        for table in (build_table_id(each, NAT, interface) for each in IP_FAMILIES.values()):
            with contextlib.suppress(FileNotFoundError):
                local.update(nftables.read_elements(table, "masqueraded"))
        conntrack.delete_flows(is_stale, build_hints(withdrawn))


def delete_unanswered_flows(prefixes: Collection[Network], overlay: Collection[Network]) -> None:
    """Let source NAT apply to the sockets that preceded the routes. Raises OSError."""

    def is_stale(flow: conntrack.Flow) -> bool:
        return (
            not flow.has_reply
            and _is_within(flow.original.destination, prefixes)
            and not _is_within(flow.reply.destination, overlay)
        )

    with _suppress_missing_subsystem():
        conntrack.delete_flows(is_stale, build_hints(prefixes))


def build_hints(prefixes: Collection[Network]) -> list[bytes]:
    """Return bytes of which each conntrack entry with an address in ``prefixes`` contains one."""
    return [each[0].packed[: each.prefixlen // 8] for each in prefixes]


def _is_within(packed: bytes, networks: Collection[Network]) -> bool:
    return any(ip_address(packed) in each for each in networks)


@contextlib.contextmanager
def _suppress_missing_subsystem() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in nftables.NO_SUBSYSTEM:
            raise
