"""The node's Prometheus metrics, derived from its status report (docs/reference/metrics.md)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import cast, get_args

from meshnet.errors import CloseCode, DropReason
from meshnet.feature import Metric, Samples
from meshnet.report import ConnectionReport, ConnectionState, Report

# Limit cardinality, because Prometheus retains each series for weeks. Peers are selected by name,
# so that the selection is stable between scrapes.
MAX_PEER_SERIES = 256


def _build_counter(section: str, name: str, text: str, key: str = "") -> Metric:
    """Build the metric of a section's counter, whose ``key`` is ``name`` by default."""
    return Metric(
        f"meshnet_{name}", "counter", text, lambda report: report[section]["counters"][key or name]
    )


_control_counter = partial(_build_counter, "control")
_data_counter = partial(_build_counter, "data_path")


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
    _control_counter("links_established", "Links established."),
    _control_counter("links_lost", "Links closed or lost."),
    Metric(
        "meshnet_links_refused",
        "counter",
        "Connections closed before a link was established, by close code and closing side.",
        _count_refused_links,
        ("code", "by"),
    ),
    _control_counter("dials_failed", "Failed outbound TCP connection attempts."),
    _control_counter(
        "links_sent_bytes",
        "Bytes of control traffic and RPC sent on links, excluding TCP overhead.",
        key="link_bytes_sent",
    ),
    _control_counter(
        "links_received_bytes",
        "Bytes of control traffic and RPC received on links.",
        key="link_bytes_received",
    ),
    _control_counter("peers_discovered", "Peers discovered for the first time."),
    Metric(
        "meshnet_peers_gone",
        "gauge",
        "Known peers to which there is no route.",
        lambda report: sum(peer["gone"] is not None for peer in report["peers"]),
    ),
    _control_counter(
        "removals", "Removals of shared state whose peers have left or are unreachable."
    ),
    _control_counter("handshakes_started", "Data session handshakes initiated by this peer."),
    _control_counter(
        "handshakes_answered", "Data session handshakes to which this peer responded."
    ),
    _control_counter("sessions_established", "Data sessions established."),
    _control_counter("sessions_renewed", "Data sessions rekeyed without interruption."),
    _control_counter("sessions_lost", "Data sessions that timed out or were closed."),
    _control_counter(
        "sessions_rested",
        "Data sessions closed because they were idle; new traffic re-establishes them.",
    ),
    Metric(
        "meshnet_troubles",
        "gauge",
        "Active health warnings, by the ids in docs/reference/troubles.md.",
        _count_troubles,
        ("id",),
    ),
    _control_counter(
        "identity_conflicts",
        "Detections of two hosts with the same identity, as after copying a state directory.",
    ),
    _control_counter("address_conflicts", "Detections of two hosts with the same overlay address."),
    _control_counter(
        "floods_limited",
        "Times a sender's flooded frames were rate-limited, counted once a minute per sender.",
    ),
    _data_counter(
        "mac_moves", "MAC address moves between peers, or between this peer and another."
    ),
    _control_counter(
        "loops_suspected",
        "MAC addresses that flapped between peers, which indicates a layer-2 loop.",
    ),
    _data_counter(
        "frames_sent", "Ethernet frames sent to peers; a flooded frame counts once per peer."
    ),
    _data_counter("frames_received", "Ethernet frames delivered to this host."),
    _data_counter("frames_held", "Frames queued while a data session was being established."),
    _data_counter("frames_sent_bytes", "Bytes of the frames sent.", key="frame_bytes_sent"),
    _data_counter(
        "frames_received_bytes", "Bytes of the frames received.", key="frame_bytes_received"
    ),
    _data_counter("datagrams_sent", "UDP datagrams sent."),
    _data_counter("datagrams_received", "UDP datagrams received, whether valid or not."),
    _data_counter("datagrams_relayed", "Datagrams relayed for other peers."),
    _data_counter(
        "trains_sent",
        "Batches of TCP packets encrypted together, which only paths with little loss permit.",
    ),
    _data_counter("datagrams_tunnelled", "Datagrams sent over TCP because UDP is blocked."),
    _data_counter(
        "broadcasts_sent",
        "Broadcast frames that this peer encrypted once and sent to its neighbours.",
    ),
    _data_counter(
        "broadcasts_passed_on", "Broadcast frames from other peers that this peer relayed."
    ),
    _data_counter("broadcasts_repeated", "Duplicate broadcast frames received over another path."),
    Metric(
        "meshnet_multicast_groups",
        "gauge",
        "Snooped multicast groups with a subscriber on this host.",
        lambda report: report["data_path"].get("multicast_groups", 0),
    ),
    _data_counter(
        "multicast_forwarded", "Local multicast frames for groups to which other peers subscribe."
    ),
    _data_counter(
        "multicast_filtered",
        "Local multicast frames that stayed on this host, because no other peer needs them.",
    ),
    _data_counter(
        "offload_fallbacks",
        "Batches that the kernel rejected, which were then sent packet by packet.",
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
    _control_counter(
        "fastpath_changes",
        "Times the fast path to a peer was enabled or disabled.",
        key="fast_path_changes",
    ),
    Metric(
        "meshnet_drops",
        "counter",
        "Frames, datagrams and records dropped, by reason (docs/internals/wire.md section 5.5).",
        _count_drops,
        ("reason",),
    ),
)
