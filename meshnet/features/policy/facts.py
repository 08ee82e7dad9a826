"""Reads the node's state as facts for one enforcer, each time only what has changed."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from meshnet.aio.mesh import Mesh
from meshnet.features.attach import Port, Ports, Preview
from meshnet.features.endpoints import EndpointTable, decode_slot, get_selectable_nicknames
from meshnet.features.ipam import to_record_id
from meshnet.features.policy import Fact
from meshnet.features.policy.binding.binder import Binder
from meshnet.features.policy.messages import PortFact, SettingsFact
from meshnet.features.policy.updates import (
    BindingUpdate,
    EndpointUpdate,
    HostUpdate,
    LossUpdate,
    NativeUpdate,
    PortUpdate,
    SettingsUpdate,
    pack_update,
)
from meshnet.ids import PeerName


def _diff[K, V](before: Mapping[K, V], after: Mapping[K, V]) -> list[tuple[K, V | None]]:
    """Return the changed items, with None for a removed one. Identity is tried first, for speed."""
    changed: list[tuple[K, V | None]] = [(key, None) for key in before.keys() - after.keys()]
    return changed + [
        (key, new)
        for key, new in after.items()
        if (old := before.get(key)) is not new and old != new
    ]


class FactReader:
    """Remembers what one enforcer has been sent, so that no change is missed and none queues up."""

    def __init__(self, mesh: Mesh, settings: SettingsFact) -> None:
        self._mesh = mesh
        self._settings = settings
        self._records: Mapping[str, bytes] = {}
        self._nicknames: dict[PeerName, str] = {}
        self.slots: dict[PeerName, dict[bytes, bytes]] = {}
        """The endpoint records that have been sent. A change replaces a host's dictionary."""
        self._devices: tuple[str, ...] = ()
        self._losses: Mapping[PeerName, tuple[str, ...]] = {}
        self._ports: Mapping[str, tuple[Port, object, object]] = {}
        """Each container's port, its preview, and the ports that Docker publishes for it."""

    def read_settings(self, settings: SettingsFact) -> Iterator[Fact]:
        if settings != self._settings:
            self._settings = settings
            yield pack_update(SettingsUpdate("", settings))

    def read_policies(self, records: Mapping[str, bytes]) -> Iterator[Fact]:
        """Yield the changes of the native policies. ``records`` must be immutable."""
        previous, self._records = self._records, records
        for name, value in _diff(previous, records):
            yield pack_update(
                NativeUpdate(name, None if value is None else value.decode("latin-1"))
            )

    def read_nicknames(self) -> Iterator[Fact]:
        previous, self._nicknames = self._nicknames, get_selectable_nicknames(self._mesh)
        for peer, nickname in _diff(previous, self._nicknames):
            yield pack_update(HostUpdate(str(peer), nickname))

    def read_bindings(self, binder: Binder) -> Iterator[Fact]:
        """Yield the changes of the address bindings, once ``binder`` has seen `slots`."""
        if binder.devices != self._devices:
            self._devices = binder.devices
            yield pack_update(BindingUpdate("", binder.devices or None))
        previous, self._losses = self._losses, binder.list_losses()
        for peer, lost in _diff(previous, self._losses):
            yield pack_update(LossUpdate(str(peer), lost))

    def read_endpoints(self, table: EndpointTable, host: PeerName) -> Iterator[Fact]:
        """Yield the changes of one host's endpoint records, which the node need not decode."""
        return map(pack_update, self._diff_endpoints(table, host))

    def _diff_endpoints(self, table: EndpointTable, host: PeerName) -> Iterator[EndpointUpdate]:
        previous, slots = self.slots.pop(host, {}), table.slots_of(host)
        if slots:
            self.slots[host] = previous if slots == previous else slots
        for key, slot in _diff(previous, slots):
            yield EndpointUpdate(f"{host}/{key.hex()}", slot.hex() if slot else None)

    def read_local(self, table: EndpointTable, ports: Ports | None) -> list[Fact]:
        """Return the changes of this host's records and ports, as of one instant.

        A container that counted as described before its labels were sent would not be isolated.
        """
        endpoints = list(self._diff_endpoints(table, self._mesh.name))
        facts = list(map(pack_update, endpoints))
        if ports is None:
            return facts
        current: dict[str, tuple[Port, object, object]] = {
            to_record_id(id_): (port, ports.get_preview(id_), ports.get_proxied(id_))
            for port in ports.iter_ports()
            for id_ in [port.attachment.id]
        }
        entries = (decode_slot(bytes.fromhex(each.value or "")) for each in endpoints)
        changed = {entry.id for entry in entries if entry is not None and entry.id in current}
        changed.update(id_ for id_, _ in _diff(self._ports, current))
        self._ports = current
        for id_ in changed:
            port = current[id_][0] if id_ in current else None
            facts.append(pack_update(PortUpdate(id_, port and _build_port_fact(port, ports))))
        return facts


def _build_port_fact(port: Port, ports: Ports) -> PortFact:
    link, attachment = port
    proxied = ports.get_proxied(attachment.id)
    return PortFact(
        link.index,
        link.name,
        attachment.mac.hex(),
        tuple(str(each.ip) for each in attachment.addresses),
        link.group_fwd_mask,
        ports.is_undescribed(attachment.id),
        *(ports.get_preview(attachment.id) or Preview()),
        tuple((m.protocol, m.host_address, m.host_port, m.port, m.count) for m in proxied),
    )
