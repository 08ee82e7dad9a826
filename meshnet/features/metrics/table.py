"""The node's Prometheus metrics, derived from its status report (docs/reference/metrics.md)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from typing import cast, get_args

from meshnet.errors import CloseCode, DropReason
from meshnet.feature import Metric, Samples
from meshnet.report import ConnectionReport, ConnectionState, Report

# Limit cardinality, because Prometheus retains each series for weeks. Peers are selected by name,
# so that the selection is stable between scrapes.
MAX_PEER_SERIES = 256


def _read_control_counter(name: str) -> Callable[[Report], float]:
    return lambda report: report["control"]["counters"][name]


def _read_data_counter(name: str) -> Callable[[Report], float]:
    return lambda report: report["data_path"]["counters"][name]


def _read_membership(name: str) -> Callable[[Report], float]:
    return lambda report: cast("Mapping[str, int]", report.get("membership", {})).get(name, 0)


def _count_members(report: Report) -> Samples:
    return [((role,), _read_membership(f"{role}s")(report)) for role in ("admin", "member")]


def _count_peers(report: Report) -> Samples:
    counts = Counter(peer["reachable"] for peer in report["peers"])
    return [(("true",), counts[True]), (("false",), counts[False])]


def _count_connections(report: Report) -> Samples:
    counts = Counter(row["state"] for row in report["connections"])
    return [((state,), counts[state]) for state in get_args(ConnectionState)]


def _count_sessions(report: Report) -> Samples:
    counts = Counter(row["path"] for row in report["connections"])
    return [((path,), counts[path]) for path in ("direct", "relay", "tcp", "fastpath")]


def _count_refused_links(report: Report) -> Samples:
    counts = {(row["code"], row["by"]): row["count"] for row in report["control"]["links_refused"]}
    codes = [code.name.lower() for code in CloseCode]
    return [
        ((code, by), counts.get((code, by), 0))
        for code in (*codes, "none")
        for by in ("us", "them")
    ]


def _count_troubles(report: Report) -> Samples:
    counts = Counter(row["id"] for row in report.get("troubles", ()))
    return [((kind,), count) for kind, count in sorted(counts.items())]


def _count_drops(report: Report) -> Samples:
    drops = report["data_path"]["drops"]
    return [((reason.value,), drops.get(reason.value, 0)) for reason in DropReason]


def _read_fastpath_counters(names: Mapping[str, str]) -> Callable[[Report], Samples]:
    """Return a reader of fast path counters; ``names`` maps label values to counter names."""
    return lambda report: [
        ((label,), report["fastpath"]["counters"].get(name, 0)) for label, name in names.items()
    ]


def _select_peers(report: Report) -> list[ConnectionReport]:
    rows = sorted((r for r in report["connections"] if r["path"]), key=lambda r: r["peer"])
    return rows[:MAX_PEER_SERIES]


def _describe_peers(report: Report) -> Samples:
    return [((row["peer"], row["nickname"]), 1) for row in _select_peers(report)]


def _read_per_peer(
    value: Callable[[ConnectionReport], float | None],
) -> Callable[[Report], Samples]:
    def samples(report: Report) -> Samples:
        for row in _select_peers(report):
            if (sample := value(row)) is not None:
                yield (row["peer"],), sample

    return samples


def _get_rtt_s(row: ConnectionReport) -> float | None:
    return row["rtt_ms"] / 1e3 if row["rtt_ms"] is not None else None


METRICS = (
    Metric(
        "meshnet_build_info",
        "gauge",
        "Always 1; the label holds the running version.",
        lambda report: [((report["version"],), 1)],
        ("version",),
    ),
    Metric(
        "meshnet_ready",
        "gauge",
        "1 while the node is operational, 0 after a fatal error.",
        lambda report: report["ready"],
    ),
    Metric(
        "meshnet_network_open",
        "gauge",
        "1 if no password or key is set, so that anyone may join.",
        lambda report: report["open"],
    ),
    Metric(
        "meshnet_locked",
        "gauge",
        "1 if this node enforces a roster, so that only members can link.",
        _read_membership("locked"),
    ),
    Metric(
        "meshnet_members", "gauge", "Members of a locked mesh, by role.", _count_members, ("role",)
    ),
    Metric(
        "meshnet_invitations_open",
        "gauge",
        "Invitations that can still admit a host.",
        _read_membership("invitations"),
    ),
    Metric(
        "meshnet_hosts_evicted",
        "gauge",
        "Hosts evicted from a locked mesh.",
        _read_membership("evicted"),
    ),
    Metric(
        "meshnet_peers",
        "gauge",
        "Known peers, including this one, by data path reachability.",
        _count_peers,
        ("reachable",),
    ),
    Metric(
        "meshnet_connections",
        "gauge",
        "Connections to peers and addresses being dialled, by state.",
        _count_connections,
        ("state",),
    ),
    Metric(
        "meshnet_sessions", "gauge", "Active data sessions, by path.", _count_sessions, ("path",)
    ),
    Metric(
        "meshnet_routes",
        "gauge",
        "Peers with a route, either direct or relayed.",
        lambda report: len(report["routes"]),
    ),
    Metric(
        "meshnet_peer_info",
        "gauge",
        "Always 1; the labels map each peer of the next two metrics to its nickname.",
        _describe_peers,
        ("peer", "nickname"),
    ),
    Metric(
        "meshnet_peer_rtt_seconds",
        "gauge",
        "Smoothed RTT of the data session with a peer.",
        _read_per_peer(_get_rtt_s),
        ("peer",),
    ),
    Metric(
        "meshnet_peer_loss_ratio",
        "gauge",
        "Fraction of recent probes to a peer that were lost, from 0 to 1.",
        _read_per_peer(lambda row: row["loss"]),
        ("peer",),
    ),
    Metric(
        "meshnet_links_established",
        "counter",
        "Links established.",
        _read_control_counter("links_established"),
    ),
    Metric(
        "meshnet_links_lost",
        "counter",
        "Links closed or lost.",
        _read_control_counter("links_lost"),
    ),
    Metric(
        "meshnet_links_refused",
        "counter",
        "Connections closed before a link was established, by close code and closing side.",
        _count_refused_links,
        ("code", "by"),
    ),
    Metric(
        "meshnet_dials_failed",
        "counter",
        "Failed outbound TCP connection attempts.",
        _read_control_counter("dials_failed"),
    ),
    Metric(
        "meshnet_links_sent_bytes",
        "counter",
        "Bytes of control traffic and RPC sent on links, excluding TCP overhead.",
        _read_control_counter("link_bytes_sent"),
    ),
    Metric(
        "meshnet_links_received_bytes",
        "counter",
        "Bytes of control traffic and RPC received on links.",
        _read_control_counter("link_bytes_received"),
    ),
    Metric(
        "meshnet_peers_discovered",
        "counter",
        "Peers discovered for the first time.",
        _read_control_counter("peers_discovered"),
    ),
    Metric(
        "meshnet_peers_gone",
        "gauge",
        "Known peers to which there is no route.",
        lambda report: sum(peer["gone"] is not None for peer in report["peers"]),
    ),
    Metric(
        "meshnet_removals",
        "counter",
        "Removals of shared state whose peers have left or are unreachable.",
        _read_control_counter("removals"),
    ),
    Metric(
        "meshnet_handshakes_started",
        "counter",
        "Data session handshakes initiated by this peer.",
        _read_control_counter("handshakes_started"),
    ),
    Metric(
        "meshnet_handshakes_answered",
        "counter",
        "Data session handshakes to which this peer responded.",
        _read_control_counter("handshakes_answered"),
    ),
    Metric(
        "meshnet_sessions_established",
        "counter",
        "Data sessions established.",
        _read_control_counter("sessions_established"),
    ),
    Metric(
        "meshnet_sessions_renewed",
        "counter",
        "Data sessions rekeyed without interruption.",
        _read_control_counter("sessions_renewed"),
    ),
    Metric(
        "meshnet_sessions_lost",
        "counter",
        "Data sessions that timed out or were closed.",
        _read_control_counter("sessions_lost"),
    ),
    Metric(
        "meshnet_sessions_rested",
        "counter",
        "Data sessions closed because they were idle; new traffic re-establishes them.",
        _read_control_counter("sessions_rested"),
    ),
    Metric(
        "meshnet_troubles",
        "gauge",
        "Active health warnings, by the ids in docs/reference/troubles.md.",
        _count_troubles,
        ("id",),
    ),
    Metric(
        "meshnet_identity_conflicts",
        "counter",
        "Detections of two hosts with the same identity, as after copying a state directory.",
        _read_control_counter("identity_conflicts"),
    ),
    Metric(
        "meshnet_address_conflicts",
        "counter",
        "Detections of two hosts with the same overlay address.",
        _read_control_counter("address_conflicts"),
    ),
    Metric(
        "meshnet_floods_limited",
        "counter",
        "Times a sender's flooded frames were rate-limited, counted once a minute per sender.",
        _read_control_counter("floods_limited"),
    ),
    Metric(
        "meshnet_mac_moves",
        "counter",
        "MAC address moves between peers, or between this peer and another.",
        _read_data_counter("mac_moves"),
    ),
    Metric(
        "meshnet_loops_suspected",
        "counter",
        "MAC addresses that flapped between peers, which indicates a layer-2 loop.",
        _read_control_counter("loops_suspected"),
    ),
    Metric(
        "meshnet_frames_sent",
        "counter",
        "Ethernet frames sent to peers; a flooded frame counts once per peer.",
        _read_data_counter("frames_sent"),
    ),
    Metric(
        "meshnet_frames_received",
        "counter",
        "Ethernet frames delivered to this host.",
        _read_data_counter("frames_received"),
    ),
    Metric(
        "meshnet_frames_held",
        "counter",
        "Frames queued while a data session was being established.",
        _read_data_counter("frames_held"),
    ),
    Metric(
        "meshnet_frames_sent_bytes",
        "counter",
        "Bytes of the frames sent.",
        _read_data_counter("frame_bytes_sent"),
    ),
    Metric(
        "meshnet_frames_received_bytes",
        "counter",
        "Bytes of the frames received.",
        _read_data_counter("frame_bytes_received"),
    ),
    Metric(
        "meshnet_datagrams_sent",
        "counter",
        "UDP datagrams sent.",
        _read_data_counter("datagrams_sent"),
    ),
    Metric(
        "meshnet_datagrams_received",
        "counter",
        "UDP datagrams received, whether valid or not.",
        _read_data_counter("datagrams_received"),
    ),
    Metric(
        "meshnet_datagrams_relayed",
        "counter",
        "Datagrams relayed for other peers.",
        _read_data_counter("datagrams_relayed"),
    ),
    Metric(
        "meshnet_trains_sent",
        "counter",
        "Batches of TCP packets encrypted together, which only paths with little loss permit.",
        _read_data_counter("trains_sent"),
    ),
    Metric(
        "meshnet_datagrams_tunnelled",
        "counter",
        "Datagrams sent over TCP because UDP is blocked.",
        _read_data_counter("datagrams_tunnelled"),
    ),
    Metric(
        "meshnet_broadcasts_sent",
        "counter",
        "Broadcast frames that this peer encrypted once and sent to its neighbours.",
        _read_data_counter("broadcasts_sent"),
    ),
    Metric(
        "meshnet_broadcasts_passed_on",
        "counter",
        "Broadcast frames from other peers that this peer relayed.",
        _read_data_counter("broadcasts_passed_on"),
    ),
    Metric(
        "meshnet_broadcasts_repeated",
        "counter",
        "Duplicate broadcast frames received over another path.",
        _read_data_counter("broadcasts_repeated"),
    ),
    Metric(
        "meshnet_multicast_groups",
        "gauge",
        "Snooped multicast groups with a subscriber on this host.",
        lambda report: report["data_path"].get("multicast_groups", 0),
    ),
    Metric(
        "meshnet_multicast_forwarded",
        "counter",
        "Local multicast frames for groups to which other peers subscribe.",
        _read_data_counter("multicast_forwarded"),
    ),
    Metric(
        "meshnet_multicast_filtered",
        "counter",
        "Local multicast frames that stayed on this host, because no other peer needs them.",
        _read_data_counter("multicast_filtered"),
    ),
    Metric(
        "meshnet_offload_fallbacks",
        "counter",
        "Batches that the kernel rejected, which were then sent packet by packet.",
        _read_data_counter("offload_fallbacks"),
    ),
    Metric(
        "meshnet_fastpath_frames",
        "counter",
        "Frames forwarded by the kernel fast path; coalesced frames of a flow may count as one.",
        _read_fastpath_counters({"sent": "frames_sent", "received": "frames_received"}),
        ("direction",),
    ),
    Metric(
        "meshnet_fastpath_bytes",
        "counter",
        "Bytes forwarded by the kernel fast path.",
        _read_fastpath_counters({"sent": "bytes_sent", "received": "bytes_received"}),
        ("direction",),
    ),
    Metric(
        "meshnet_fastpath_drops",
        "counter",
        "Packets dropped at the fast path's VXLAN port, by reason.",
        _read_fastpath_counters({name: name for name in ("untrusted", "source_guard")}),
        ("reason",),
    ),
    Metric(
        "meshnet_fastpath_changes",
        "counter",
        "Times the fast path to a peer was enabled or disabled.",
        _read_control_counter("fast_path_changes"),
    ),
    Metric(
        "meshnet_drops",
        "counter",
        "Frames, datagrams and records dropped, by reason (docs/internals/wire.md section 5.5).",
        _count_drops,
        ("reason",),
    ),
)
