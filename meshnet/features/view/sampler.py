"""Samples packets on the host's overlay device for the flow meter and failure detector.

The device is the bridge if there is one, which sees both userspace and fast-path frames.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from functools import partial
from itertools import islice

from meshnet.aio import clock
from meshnet.aio.tasks import Tasks
from meshnet.errors import MeshError, reason_of
from meshnet.feature import Node
from meshnet.features.endpoints import endpoints_of, get_catalog
from meshnet.features.flow_cache import iter_cached_traffic
from meshnet.features.policy import provide_names
from meshnet.features.routes import provide_router
from meshnet.features.view import NO_SAMPLING
from meshnet.features.view.failure_log import FailureLog
from meshnet.features.view.flow_meter import FlowMeter
from meshnet.features.view.packets.segment import Segment
from meshnet.features.view.series import STEP_S
from meshnet.ids import Address, Network
from meshnet.linux import kernel
from meshnet.linux.addresses import host_addresses
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.tables import SAMPLES, build_table_id
from meshnet.linux.links import Link, find_link
from meshnet.linux.monitor import Changes
from meshnet.linux.watcher import ChangeWatcher, poll
lazy from meshnet.features.view.sample_reader import AttemptReporter, SampleReader
lazy from meshnet.features.view.sample_sources import RuleSource, SocketSource, Source
lazy from meshnet.linux.firewall.conntrack import Direction, find_entry

_DeviceState = tuple[Link | None, tuple[Address, ...], frozenset[Network]]
# Metering this many flows blocks frame forwarding for 1 ms at most.
_CACHED_FLOWS_PER_BATCH = 100
_DISABLED_HINT = "Its node runs with --no-sampling: remove that option to see its traffic."
# A look-up takes 0.1 ms on the event loop. Further connections count as the host's own.
_MAX_LOOKUPS_PER_STEP = 500


class MasqueradeResolver:
    """Finds the clients behind the host's own address on its subnet routes, by means of conntrack.

    A Docker container reaches a route through its runtime's bridge, and a machine of another site
    through the host's LAN. The host masquerades both before their packets are sampled. The resolver
    forgets a connection after a step, as ports are reused.
    """

    def __init__(self, node: Node) -> None:
        self._endpoints = node.shared(endpoints_of)
        self._clients: dict[tuple[object, ...], bytes] = {}
        self._containers: dict[bytes, bytes] = {}
        self._expires_at = -math.inf

    def find_client(self, protocol: int, reply: tuple[bytes, int, bytes, int]) -> bytes:
        """Return the client that receives ``reply``, by its overlay address if it has one, or b"".

        ``reply`` has the server's address and port, and then the host's or the client's own.
        """
        if clock.now() >= self._expires_at:
            self._clients, self._containers = {}, self._map_containers()
            self._expires_at = clock.now() + STEP_S
        if container := self._containers.get(reply[2]):
            return container
        key = protocol, reply
        if key not in self._clients and len(self._clients) < _MAX_LOOKUPS_PER_STEP:
            self._clients[key] = b""
            with contextlib.suppress(OSError):  # The flow then counts as the host's own.
                entry = find_entry(protocol, Direction(*reply))
                if entry is not None and entry.flow.reply == reply:
                    client = entry.flow.original.source
                    self._clients[key] = self._containers.get(client, client)
        return self._clients.get(key, b"")

    def _map_containers(self) -> dict[bytes, bytes]:
        """Map the containers' addresses on their runtimes' bridges to their overlay addresses."""
        endpoints = self._endpoints.running
        entries = filter(None, map(endpoints.get, endpoints.ids())) if endpoints else ()
        return {
            local.packed: each.addresses[0].packed
            for each in entries
            if each.addresses
            for local in each.local_addresses
        }


class Sampler:
    """Tracks the overlay device and, if enabled, samples its packets at adaptive rates."""

    def __init__(self, node: Node, failures: FailureLog) -> None:
        mesh, is_enabled = node.mesh, not node.settings[NO_SAMPLING]
        self._catalog = get_catalog(mesh)
        self._names = node.shared(provide_names)
        find_client = MasqueradeResolver(node).find_client
        self.meter = FlowMeter(self._catalog.is_vip, find_client, self.find_name)
        self.overlay: tuple[Address, ...] = ()
        self.since: float | None = None
        """When sampling started. While it is None, `inactive_reason` explains why."""
        self._inactive_reason = "" if is_enabled else _DISABLED_HINT
        self._mesh = mesh
        self._is_enabled = is_enabled
        self._node = node
        self._failures = failures
        self.promiscuous_reason = ""
        """Why the sampler has to keep the bridge promiscuous, or an empty string."""
        self._reader: SampleReader | None = None
        self._rules: RuleSource | None = None
        self._index: int | None = None
        self._tasks = Tasks("view")
        self._device_states: dict[str, _DeviceState] = {}
        self._cluster_ip_ranges = self._catalog.cluster_ip_ranges

    @property
    def inactive_reason(self) -> str:
        """Why this host takes no samples, or an empty string."""
        if self._reader is not None and (error := self._reader.restore_error):
            return (
                f"Its node cannot restore the sampling rules ({error}): "
                "check that nft works, and that no other program owns the node's tables."
            )
        return self._inactive_reason

    @property
    def watchers(self) -> int:
        """The number of subscribed views. Each has a flow counter, and so has the recorder."""
        return max(0, len(self.meter.counters) - 1)

    @property
    def one_in(self) -> int:
        """The largest current N of the 1-in-N sampling of data packets, or 0 if inactive."""
        return self._reader.one_in if self._reader else 0

    async def run(self) -> None:
        """Watch the overlay device, and reopen the sample socket when the device changes."""
        if self._mesh.port is None:
            return
        try:
            with (
                self._catalog.on_change.subscribe(lambda _keys: self.meter.flush_cache()),
                ChangeWatcher(self._note_changes) as watcher,
            ):
                get_state = partial(self._get_device_state, watcher)
                async for device, overlay, networks in poll(get_state, watcher):
                    self.overlay = overlay
                    packed = tuple(each.packed for each in overlay)
                    router = self._node.shared(provide_router).running
                    routes = router.list_usable() if router is not None else []
                    segment = Segment(device.mac if device else b"", packed, networks, routes)
                    ranges = self._catalog.cluster_ip_ranges
                    if (segment, ranges) != (self.meter.segment, self._cluster_ip_ranges):
                        self.meter.segment, self._cluster_ip_ranges = segment, ranges
                        self.meter.flush_cache()
                    if self._index != (device.index if device else None):
                        await self._attach(device)
        finally:
            await self._attach(None)

    def find_name(self, address: bytes) -> str:
        """Return the DNS name of an outside address if the host knows it, or ""."""
        names = self._names.running
        return names.table.find_name(address) if names is not None else ""

    @property
    def _name(self) -> str:
        port = self._mesh.port
        return self._mesh.interface or (port.name if port is not None else "")

    def _note_changes(self, changes: Changes) -> bool:
        """Discard the device's cached state and return True if the changes may affect it."""
        if self._rules is not None:
            self._rules.note_changed_ports(None if changes.missed else changes.devices)
        if is_relevant := changes.addresses or changes.missed or self._name in changes.devices:
            self._device_states.clear()
        return is_relevant

    def _get_device_state(self, watcher: ChangeWatcher) -> _DeviceState:
        """Query the device only after a notification, as the cost grows with the containers."""
        if not watcher.is_subscribed or self._name not in self._device_states:
            self._device_states = {self._name: self._query_device(self._name)}
        return self._device_states[self._name]

    def _query_device(self, name: str) -> _DeviceState:
        local = [each for each in host_addresses() if each.interface == name and each.is_usable]
        networks = frozenset(each.network for each in local)
        return find_link(name), tuple(each.address for each in local), networks

    async def _attach(self, device: Link | None) -> None:
        await self._tasks.cancel_all()
        previous, self._reader, self.since = self._reader, None, None
        self._rules, self._index, self.promiscuous_reason = None, None, ""
        if previous is not None:
            await previous.close()
        if device is None:
            return
        if not self._is_enabled:
            self._index = device.index
            await asyncio.to_thread(_remove_stale_rules, device)
            return
        try:
            source = await self._open_source(device)
        except OSError as error:
            self.promiscuous_reason = ""
            self._inactive_reason = (
                f"Its node cannot sample packets on {device.name} ({error.strerror}): "
                "grant it CAP_NET_RAW and AF_PACKET, as the `meshnet install` unit does; "
                "in a container, pass --cap-add NET_RAW."
            )
            return
        reporter = AttemptReporter(self._node, self._failures)
        self._reader = SampleReader(
            source, self.meter, reporter, lambda: self.watchers > 0, self._mesh.wait_idle
        )
        self._index, self.since, self._inactive_reason = device.index, clock.now(), ""
        self._tasks.spawn(self._reader.run())

    async def _open_source(self, device: Link) -> Source:
        """Sample a bridge by nftables rules if the host supports them. Raises OSError."""
        if device.kind == "bridge" and self._mesh.port is not None:
            arguments = device, self._mesh.port.name, lambda: self._node.is_replaced
            opening = asyncio.create_task(asyncio.to_thread(RuleSource, *arguments))
            try:
                self._rules = await asyncio.shield(opening)
            except (OSError, MeshError) as error:
                self.promiscuous_reason = reason_of(error)
                # Without nftables, the troubles of the firewall name the cause where it matters.
                named = kernel.find_named(self.promiscuous_reason)
                kernel.worked_around.update(each for each in named if each.family)
                await asyncio.to_thread(_remove_stale_rules, device)
            except asyncio.CancelledError:
                # The rules must not outlive the node.
                with contextlib.suppress(OSError, MeshError):
                    (await opening).close()
                raise
            else:
                return self._rules
        return await asyncio.to_thread(SocketSource, device)

    async def read(self) -> None:
        """Feed all pending packet samples to the flow meter and the failure detector."""
        if self._reader is not None:
            await self._reader.read()
            cached = iter_cached_traffic(self._node)
            while batch := list(islice(cached, _CACHED_FLOWS_PER_BATCH)):
                self.meter.receive_totals(batch)
                await self._mesh.wait_idle()


def _remove_stale_rules(device: Link) -> None:
    """Remove the rules that a killed node has left on a bridge."""
    table = build_table_id("bridge", SAMPLES, device.name)
    with contextlib.suppress(OSError):  # The kernel has no nftables.
        if device.kind == "bridge" and nftables.read_table_handle(table) is not None:
            nftables.remove_table(table)
