"""Builds the list of multicast groups and subscribers that `meshnet multicast` shows."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address

from meshnet.core.engine.components import Components
from meshnet.core.multicast.directory import GroupList
from meshnet.core.multicast.snooper import INHERITED
from meshnet.ids import PeerName, format_mac
from meshnet.report import MulticastPeer, MulticastReport


def build_multicast_report(components: Components) -> MulticastReport:
    """Report the subscriptions of this peer and of all reachable ones."""
    table, routes = components.data_path.forwarder.multicast, components.router.routes
    directory, snooper, records = table.directory, table.snooper, components.records
    ours, members = (snooper.group_list, snooper.members) if snooper else (GroupList(), {})

    def describe(others: Iterable[PeerName], *, with_us: bool) -> list[MulticastPeer]:
        peers = [peer for peer in others if peer in routes and peer in records]
        peers += [components.name] if with_us else []
        rows = sorted((records[peer].nickname, str(peer)) for peer in peers)
        return [{"name": name, "nickname": nickname} for nickname, name in rows]

    groups = sorted({*directory.subscribers, *members}, key=lambda group: (len(group), group))
    return {
        "groups": [
            {
                "group": str(ip_address(group)),
                "peers": peers,
                "local_macs": sorted(
                    format_mac(mac) for mac in members.get(group, ()) if mac != INHERITED
                ),
            }
            for group in groups
            if (peers := describe(directory.subscribers.get(group, ()), with_us=group in members))
        ],
        "routers": describe(directory.routers, with_us=ours.has_router),
        "flooded": describe(routes.keys() - directory.complete, with_us=not ours.is_complete),
    }
