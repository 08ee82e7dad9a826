"""Converts the engine's tables into the plain values that `meshnet report` shows."""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address
from itertools import islice
from typing import Literal

from meshnet import report
from meshnet._util.option_names import adapt_options
from meshnet.core.discovery.target import LEFT_TEXT, DialFailure, Target, TargetState
from meshnet.core.engine.components import Components
from meshnet.core.engine.departures import compute_expiry
from meshnet.core.engine.explain import (
    describe_forced_tcp,
    explain_nat,
    explain_peer,
    explain_target,
    list_attempts,
    list_checks,
    report_nat,
)
from meshnet.core.engine.queries import Queries
from meshnet.core.links.link import Link
from meshnet.core.multicast.directory import GroupList
from meshnet.core.multicast.snooper import INHERITED
from meshnet.core.sessions.peer_state import PeerState
from meshnet.core.topology.cost import NO_UDP_COST
from meshnet.core.topology.records import PeerRecord
from meshnet.ids import Endpoint, PeerName, format_mac, join_host_port
from meshnet.wire.fast_path import ESP_CIPHER_NAME
from meshnet.wire.session import Session


class Reporter:
    """Builds status reports from the live tables of one engine."""

    def __init__(self, components: Components) -> None:
        self._components = components
        self._queries = Queries(components)
        self._overlay_mtu = components.config.overlay_mtu
        self._name = components.name
        self._records = components.records
        self._get_nickname = components.get_nickname
        self._linked = components.linked
        self._sessions = components.sessions
        self._targets = components.targets
        self._replica = components.gossip.replica
        self._router = components.router
        self._leases = components.membership.leases
        self._fast_paths = components.data_path.receiver.fast_paths

    def connections(self, max_lost: int | None = None) -> list[report.ConnectionReport]:
        """Return a status row for each linked peer, relayed peer and address being dialled.

        Of the discovered peers that are unreachable, only the latest ``max_lost`` are listed.
        """
        if max_lost is None or len(self._leases) <= max_lost:
            return self._list_connections(self._targets)
        peers = [*self._router.routes, *islice(self._leases, max_lost)]
        found = [target for peer in peers for target in self._targets.find_by_peer(peer)]
        return self._list_connections([*self._targets.list_configured(), *found])

    def _list_connections(self, targets: Iterable[Target]) -> list[report.ConnectionReport]:
        rows = [self._linked_report(link) for link in self._linked.values()]
        # An idle on-demand peer has no connection to report.
        rows += [
            self._relayed_report(state)
            for state in self._sessions
            if state.peer not in self._linked and not state.is_idle
        ]
        # A peer that is both configured and discovered gets one row, with the configured address.
        seen = {*self._linked, *(state.peer for state in self._sessions)}
        for target in sorted(targets, key=lambda target: not target.configured):
            if target.state is TargetState.RESTING or target.has_left:
                continue
            if target.peer is not None:
                if target.peer in seen:
                    continue
                seen.add(target.peer)
            rows.append(self._target_report(target))
        return rows

    def multicast_groups(self) -> report.MulticastReport:
        """Return the multicast groups with their subscribers: this peer and the reachable ones."""
        components = self._components
        table, routes = components.data_path.forwarder.multicast, components.router.routes
        directory, snooper, records = table.directory, table.snooper, components.records
        ours, members = (snooper.group_list, snooper.members) if snooper else (GroupList(), {})

        def describe(others: Iterable[PeerName], *, with_us: bool) -> list[report.MulticastPeer]:
            peers = [peer for peer in others if peer in routes and peer in records]
            peers += [components.name] if with_us else []
            rows = sorted((self._get_nickname(peer), str(peer)) for peer in peers)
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
                if (
                    peers := describe(
                        directory.subscribers.get(group, ()), with_us=group in members
                    )
                )
            ],
            "routers": describe(directory.routers, with_us=ours.has_router),
            "flooded": describe(routes.keys() - directory.complete, with_us=not ours.is_complete),
        }

    def peers(self, now: float) -> list[report.PeerReport]:
        """Return all known peers with their links, which are established if both ends list them."""
        established = {
            self._name,
            *(state.peer for state in self._sessions if self._is_usable(state)),
            *(self._router.routes if self._sessions.on_demand else ()),
        }
        announced = {name: record.links for name, record in self._records.items()}
        claimed = self._queries.host_addresses()
        return [
            {
                "name": str(record.name),
                "nickname": self._get_nickname(record.name),
                "role": self._queries.get_role(record.name),
                "version": record.description.version,
                "reachable": record.name in established,
                "gone": self._gone_report(record, now) if record.name not in established else None,
                "overlay_addresses": claimed[record.name],
                "connections": [
                    {"name": str(other), "established": record.name in announced.get(other, ())}
                    for other in sorted(record.links)
                ],
            }
            for record in self._records.values()
        ]

    def _is_usable(self, state: PeerState) -> bool:
        return self._queries.get_path_type(state.peer) in ("direct", "relay")

    def _gone_report(self, record: PeerRecord, now: float) -> report.GoneReport | None:
        absence = self._leases.get(record.name)
        if absence is None:
            return None
        seen: Literal["lost", "not_seen"] = "lost" if absence.was_reachable else "not_seen"
        until = compute_expiry(self._components, record.name, absence)
        return {
            "reason": "goodbye" if self._records.has_shut_down(record.name) else seen,
            "for_s": round(now - absence.since, 3),
            "forgotten_in_s": round(max(0.0, until - now), 3) if until is not None else None,
        }

    def route_list(self) -> list[report.RouteReport]:
        """Return a status report row for the route to every reachable peer."""
        return self._list_routes(sorted(self._router.routes))

    def _list_routes(self, peers: Iterable[PeerName]) -> list[report.RouteReport]:
        return [
            {
                "peer": str(peer),
                "via": str(route.via),
                "hops": route.hops,
                "cost": route.cost % NO_UDP_COST,
                "udp": route.cost < NO_UDP_COST,
                "tcp": (is_tunnelled := self._router.is_tunnelled(peer)),
                "force_tcp": is_tunnelled and bool(describe_forced_tcp(self._components, peer)),
            }
            for peer in peers
            if (route := self._router.routes.get(peer)) is not None
        ]

    def channels(self) -> list[report.ChannelReport]:
        """Return a row for every replicated channel, including those this node only relays."""
        replica = self._replica
        return [
            {
                "name": channel.name,
                "type": channel.type,
                "entries": sum(len(part.tree) for part in replica.channel(channel).values()),
                "digest": replica.digest(channel).hex(),
            }
            for channel in replica.channels()
        ]

    def targets(self, now: float) -> list[report.TargetReport]:
        """Return a status report row for every dial target, configured addresses first."""
        rows: list[report.TargetReport] = []
        for target in sorted(self._targets, key=lambda target: not target.configured):
            next_try = self._targets.get_dial_time(target)
            rows.append(
                {
                    "address": str(target),
                    "addresses": [join_host_port(*address) for address in target.addresses],
                    "given": target.configured and target.seed_of is None,
                    "seed_of": str(target.seed_of or ""),
                    "peer": str(target.peer) if target.peer is not None else "",
                    "nickname": self._get_nickname(target.peer),
                    "state": target.state.value,
                    "failures": target.consecutive_failures,
                    "next_try_s": round(max(0.0, next_try - now), 3) if next_try else None,
                    "reason": LEFT_TEXT if target.has_left else adapt_options(target.reason),
                    "has_left": target.has_left,
                }
            )
        return rows

    def explain(self, peer: PeerName, now: float) -> report.Explanation:
        """Explain the connection state of ``peer``: causes, route and connection attempts."""
        targets = self._targets.find_by_peer(peer)
        rows = [row for row in self._list_connections(targets) if row["peer"] == str(peer)]
        routes = self._list_routes([peer])
        attempts = list_attempts(
            targets,
            self._sessions.get_state(peer),
            is_tunnelled=self._router.is_tunnelled(peer),
        )
        return {
            "peer": str(peer),
            "nickname": self._get_nickname(peer),
            "causes": explain_peer(self._components, peer, now),
            "link": "up" if peer in self._linked else "down",
            "connection": rows[0] if rows else None,
            "route": routes[0] if routes else None,
            "attempts": attempts + list_checks(self._components, peer, attempts),
            "local_nat": report_nat(self._components, self._name),
            "remote_nat": report_nat(self._components, peer),
        }

    def explain_address(self, host: str, port: int, now: float) -> report.Explanation | None:
        """Explain the connection state of a dialled address; return None if it is not a target."""
        found = [target for target in self._targets if (host, port) in target.addresses]
        if not found:
            return None
        target = found[0]
        if target.peer is not None:
            return self.explain(target.peer, now)
        ours = self._records.get(self._name) if target.failure is DialFailure.OURSELVES else None
        return {
            "peer": str(ours.name) if ours is not None else "",
            "nickname": self._get_nickname(ours.name) if ours is not None else "",
            "causes": explain_target(self._components, target, now),
            "link": "down",
            "connection": self._target_report(target),
            "route": None,
            "attempts": list_attempts([target], None),
        }

    def _linked_report(self, link: Link) -> report.ConnectionReport:
        peer = link.peer
        assert peer is not None, "links in _by_peer are authenticated"
        row = self._session_report(peer, str(link.remote))
        row["direction"] = "outbound" if link.outbound else "inbound"
        return row

    def _session_report(self, peer: PeerName, address: str) -> report.ConnectionReport:
        """Build the status row of a linked or relayed peer; ``address`` is used unless direct."""
        state = self._sessions.get_state(peer)
        record = self._records.get(peer)
        session = state.current if state is not None else None
        mtu = record.frame_mtu if record is not None else None
        reason = state.reason if state is not None else ""
        if state is not None and state.path == "relay":
            finding = explain_nat(self._components, state)
            reason = finding.text if finding is not None else reason
        if not reason and self._components.config.differs_in_mtu(record):
            reason = f"overlay MTU differs: {self._overlay_mtu} here, {mtu} there"
        direct = session is not None and isinstance(session.remote, Endpoint)
        is_usable = state is not None and self._is_usable(state)
        down_reason = self._fast_paths.get_down_reason(peer) if self._fast_paths is not None else ""
        return {
            "peer": str(peer),
            "nickname": self._get_nickname(peer),
            "address": str(session.remote) if session is not None and direct else address,
            "direction": "outbound" if self._name < peer else "inbound",
            "state": "established" if is_usable else "connecting",
            "reason": adapt_options(reason),
            "path": self._path(state) if state is not None and is_usable else "",
            "fastpath": adapt_options(down_reason),
            "encrypted": session is None or not session.is_clear,
            "cipher": self._cipher_name(session, peer),
            "rtt_ms": round(state.rtt_s * 1e3, 3) if state and state.rtt_s is not None else None,
            "loss": round(state.loss, 3) if state and state.loss is not None else None,
            "mtu": mtu,
            "path_mtu": session.path_mtu.ip_bytes if session and session.path_mtu else None,
            "train_limit": session.train_limit if session is not None else None,
        }

    def _cipher_name(self, session: Session | None, peer: PeerName) -> str:
        """Return the name of the cipher that encrypts the peer's frames: ESP's if offloaded."""
        if session is None:
            return ""
        is_fast = self._fast_paths is not None and self._fast_paths.is_up(peer)
        return ESP_CIPHER_NAME if is_fast and not session.is_clear else session.cipher_name

    def _path(self, state: PeerState) -> report.ConnectionPath:
        if state.path == "relay" and self._router.is_tunnelled(state.peer):
            return "tcp"
        is_fast = self._fast_paths is not None and self._fast_paths.is_up(state.peer)
        return "fastpath" if is_fast else state.path

    def _relayed_report(self, state: PeerState) -> report.ConnectionReport:
        route = self._router.routes.get(state.peer)
        via = self._records.get(route.via) if route is not None else None
        address = f"via {self._get_nickname(via.name) or via.name}" if via else ""
        return self._session_report(state.peer, address)

    def _target_report(self, target: Target) -> report.ConnectionReport:
        record = self._records.get(target.peer) if target.peer is not None else None
        states: dict[TargetState, report.ConnectionState] = {
            TargetState.CONNECTING: "connecting",
            TargetState.FAILED: "failed",
            TargetState.OURSELVES: "ourselves",
        }
        return {
            "peer": str(target.peer) if target.peer is not None else "",
            "nickname": self._get_nickname(target.peer),
            "address": str(target),
            "direction": "outbound",
            "state": states.get(target.state, "retrying"),
            "reason": adapt_options(target.reason),
            "path": "",
            "fastpath": "",
            "encrypted": False,
            "cipher": "",
            "rtt_ms": None,
            "loss": None,
            "mtu": record.frame_mtu if record is not None else None,
            "path_mtu": None,
            "train_limit": None,
        }
