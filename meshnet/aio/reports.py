"""Builds the status report of `Mesh.report`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Protocol

from meshnet._util.option_names import adapt_options
from meshnet.aio import clock
from meshnet.aio.config import MeshConfig
from meshnet.aio.driver.driver import Driver
from meshnet.aio.net.udp import UdpSocket
from meshnet.aio.troubles import Troubles
from meshnet.core.engine.engine import Engine
from meshnet.core.engine.event_counters import EventCounts
from meshnet.errors import DropReason
from meshnet.ids import Address
from meshnet.ports import FramePort, OffloadPort
from meshnet.version import __version__

if TYPE_CHECKING:
    from meshnet.aio.workers.pool import WorkerPool
    from meshnet.report import ControlReport, DataPathReport, FastPathReport, Report, RouteNote


class ReportedMesh(Protocol):
    """The attributes of a `Mesh` that its report includes."""

    config: MeshConfig
    troubles: Troubles
    route_notes: list[RouteNote]

    @property
    def is_ready(self) -> bool: ...
    @property
    def address(self) -> str: ...
    @property
    def port(self) -> FramePort | None: ...
    @property
    def interface(self) -> str: ...


def build_report(
    mesh: ReportedMesh,
    engine: Engine,
    own_addresses: Iterable[Address],
    counts: EventCounts,
    data_path: DataPathReport,
    fast_path: FastPathReport,
) -> Report:
    """Assemble the full status report of a running mesh."""
    report: Report = {
        "ready": mesh.is_ready,
        "name": str(engine.name),
        "nickname": mesh.config.nickname,
        "network": mesh.config.network,
        "version": __version__,
        "troubles": mesh.troubles.report(),
        "open": mesh.config.is_open and engine.gate is None,
        "secrets": sum(secret is not None for secret in mesh.config.secrets),
        "listen": mesh.address,
        "addresses": [str(endpoint) for endpoint in engine.local_state.endpoints],
        "tap": mesh.port.name if mesh.port is not None else "",
        "interface": mesh.interface,
        "overlay_addresses": [str(address) for address in own_addresses],
        "route_notes": mesh.route_notes,
        "mtu": mesh.config.mtu,
        "peers": engine.reports.peers(clock.now()),
        "connections": engine.reports.connections(),
        "routes": engine.reports.route_list(),
        "channels": engine.reports.channels(),
        "control": build_control_report(engine, counts),
        "data_path": data_path,
        "fastpath": fast_path,
    }
    if engine.gate is not None:
        from meshnet.aio.members.reports import summarise_roster

        report["membership"] = summarise_roster(engine, engine.gate.roster)
    return report


def build_control_report(engine: Engine, counts: EventCounts) -> ControlReport:
    """Report the counters of links, handshakes and control-plane events."""
    counters = engine.counters
    return {
        "counters": {
            **counts.counters,
            "handshakes_started": counters.handshakes_started,
            "handshakes_answered": counters.handshakes_answered,
            "link_bytes_sent": counters.link_bytes_sent,
            "link_bytes_received": counters.link_bytes_received,
        },
        "links_refused": [
            {"code": code.name.lower() if code is not None else "none", "by": by, "count": count}
            for (code, by), count in counts.refused.items()
        ],
    }


def build_data_path_report(
    engine: Engine,
    driver: Driver | None,
    udp: UdpSocket,
    port: FramePort | None,
    workers: WorkerPool | None,
) -> DataPathReport:
    """Report the frame, datagram and drop counters, the offloads and the workers."""
    counters = engine.counters
    udp.count_overflow(engine.data_path)
    if port is not None and (overflowed := port.overflowed):
        counters.drops[DropReason.TAP_QUEUE_FULL] = overflowed
    snooper = engine.data_path.forwarder.multicast.snooper
    return {
        "on_demand": engine.views.exceeds_degree(),
        "offloads": _describe_offloads(driver, udp, port),
        "counters": {
            "frames_sent": counters.frames_sent,
            "frames_received": counters.frames_received,
            "frames_held": counters.frames_held,
            "frame_bytes_sent": counters.frame_bytes_sent,
            "frame_bytes_received": counters.frame_bytes_received,
            "datagrams_sent": counters.datagrams_sent,
            "datagrams_received": counters.datagrams_received,
            "datagrams_relayed": counters.datagrams_relayed,
            "datagrams_tunnelled": counters.datagrams_tunnelled,
            "trains_sent": counters.trains_sent,
            "broadcasts_sent": counters.broadcasts_sent,
            "broadcasts_passed_on": counters.broadcasts_passed_on,
            "broadcasts_repeated": counters.broadcasts_repeated,
            "multicast_forwarded": counters.multicast_forwarded,
            "multicast_filtered": counters.multicast_filtered,
            "offload_fallbacks": counters.offload_fallbacks,
            "mac_moves": engine.data_path.switch.moves,
        },
        "drops": {reason.value: count for reason, count in counters.drops.items()},
        "workers": workers.report() if workers is not None else [],
        "multicast_groups": len(snooper.members) if snooper is not None else 0,
    }


def build_fast_path_report(driver: Driver | None, disabled_reason: str) -> FastPathReport:
    """Report the state of the kernel fast path, or the reason why there is none."""
    if driver is not None and driver.fast_path_io is not None:
        return driver.fast_path_io.report()
    return {
        "driver": "",
        "reason": disabled_reason,
        "in_kernel": False,
        "refused": "",
        "skipped": "",
        "port": 0,
        "flows": 0,
        "counters": {},
    }


def _describe_offloads(
    driver: Driver | None, udp: UdpSocket, port: FramePort | None
) -> dict[str, str]:
    """Map each offload to "on", or to the reason why it is disabled."""
    found = dict(udp.offloads)
    if isinstance(port, OffloadPort):
        found |= port.offloads
    if driver is not None:
        found |= driver.frame_io.disabled_offloads
    return {offload.value: adapt_options(reason) or "on" for offload, reason in found.items()}
