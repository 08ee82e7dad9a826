"""The two ways to have the kernel sample a device: nftables rules, and packet sockets.

Each has a data and a control queue, so that an overflow of the former loses no handshake. Unless
stated otherwise, a source's methods block, and its owner calls them one at a time.
"""

from __future__ import annotations

import contextlib
import errno
import socket
from collections.abc import Callable, Collection, Sequence

from meshnet.errors import TapError
from meshnet.features.view.packets import filters, rules
from meshnet.features.view.packets.rates import Plan
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.model import TableModel
from meshnet.linux.firewall.incremental.writer import ModelWriter
from meshnet.linux.firewall.nflog import LogSocket
from meshnet.linux.firewall.tables import SAMPLES, Table, build_table_id, is_quotable
from meshnet.linux.links import Link
from meshnet.linux.packet_sampler import SampleSocket

DATA_CAPACITY, _CONTROL_CAPACITY = 1024, 512
"""The number of samples that each queue holds."""
# This many messages fill one of the kernel's buffers of 8 kB.
_DATA_BATCH_SIZE = 24
_NO_DATA_PLANS = [Plan()] * len(filters.DATA_BUDGETS)
_NO_CONTROL_PLANS = [Plan()] * len(filters.CONTROL_BUDGETS)


class SocketSource:
    """Samples through packet sockets with BPF filters. Opening it raises OSError.

    It makes a bridge promiscuous, or the sockets would miss the frames that the bridge forwards.
    """

    def __init__(self, device: Link) -> None:
        def open_socket(program: bytes, capacity: int) -> SampleSocket:
            is_bridge = device.kind != "tun"
            return SampleSocket(device.name, device.index, program, capacity, promiscuous=is_bridge)

        self.data = open_socket(filters.build_data_filter(_NO_DATA_PLANS), DATA_CAPACITY)
        try:
            program = filters.build_control_filter(_NO_CONTROL_PLANS)
            self.control = open_socket(program, _CONTROL_CAPACITY)
        except OSError:
            self.data.close()
            raise

    def set_data_plans(self, plans: Sequence[Plan]) -> None:
        self.data.set_filter(filters.build_data_filter(plans))

    def set_control_plans(self, plans: Sequence[Plan]) -> None:
        self.control.set_filter(filters.build_control_filter(plans))

    def close(self) -> None:
        self.data.close()
        self.control.close()


class RuleSource:
    """Samples a bridge through nftables rules and NFLOG. Methods raise OSError or MeshError."""

    def __init__(
        self, bridge: Link, tap: str, is_replaced: Callable[[], bool] = lambda: False
    ) -> None:
        """The rules remain if ``is_replaced`` returns True when the source closes."""
        if not is_quotable(tap):
            raise TapError(f"an nftables rule cannot name {tap}")
        self._id = build_table_id("bridge", SAMPLES, bridge.name)
        self._is_replaced = is_replaced
        self._data_plans: Sequence[Plan] = _NO_DATA_PLANS
        self._control_plans: Sequence[Plan] = _NO_CONTROL_PLANS
        self._foreign_ports: set[str] = set()
        self._changed_ports: set[str] = set()
        self._handle: int | None = None
        """The handle of the table that `restore` has written, which shows who owns the table."""
        self._is_damaged = False
        with contextlib.ExitStack() as stack:

            def open_socket(capacity: int, batch_size: int) -> LogSocket:
                log = LogSocket(bridge.index, filters.SNAP_BYTES, capacity, batch_size)
                return stack.enter_context(contextlib.closing(log))

            self.data = open_socket(DATA_CAPACITY, _DATA_BATCH_SIZE)
            self.control = open_socket(_CONTROL_CAPACITY, 1)
            self._writer = ModelWriter([TableModel(self._id, {})])
            stack.callback(self._writer.close)
            self._chains = rules.build_chains(tap, self.data.group, self.control.group)
            stack.callback(self._remove_table)
            self.restore()
            self._resources = stack.pop_all()

    def is_intact(self) -> bool:
        """Return False if another process has changed the table. This takes 3 ms at most."""
        self._is_damaged |= self._writer.check()
        # If notifications are lost, the writer cannot tell its table from a reloaded listing.
        return not self._is_damaged and nftables.read_table_handle(self._id) == self._handle

    def restore(self) -> None:
        """Replace the table, and apply the current plans."""
        self._handle = None
        self._writer.check()  # Earlier changes must not count as damage to the new table.
        self._writer.adopt([self._id])
        # The ports follow through netlink, because an `nft` script cannot quote every name.
        self._write(self._data_plans, self._control_plans, ())
        self._handle = nftables.read_table_handle(self._id)
        self._is_damaged = False
        self._write(self._data_plans, self._control_plans, self._foreign_ports)
        self._is_damaged |= self._writer.check()

    def set_data_plans(self, plans: Sequence[Plan]) -> None:
        self._update(plans, self._control_plans)

    def set_control_plans(self, plans: Sequence[Plan]) -> None:
        self._update(self._data_plans, plans)

    def note_changed_ports(self, names: Collection[str] | None) -> None:
        """Record devices that may have left another bridge, or None for all. Does not block."""
        self._changed_ports |= self._foreign_ports.intersection(
            self._foreign_ports if names is None else names
        )

    @property
    def has_port_changes(self) -> bool:
        return bool(self._changed_ports or self.data.foreign_ports or self.control.foreign_ports)

    def update_ports(self) -> None:
        """Stop sampling the ports of other bridges that samples have revealed."""
        changed, self._changed_ports = self._changed_ports, set()
        names = self._foreign_ports - changed
        for indexes in self.data.foreign_ports, self.control.foreign_ports:
            while indexes:
                with contextlib.suppress(OSError):  # The index is unknown after a deletion.
                    names.add(socket.if_indextoname(indexes.pop()))
        self._foreign_ports = names - changed
        self._update(self._data_plans, self._control_plans)

    def _update(self, data: Sequence[Plan], control: Sequence[Plan]) -> None:
        """Apply the plans and the foreign ports. After a failure, the previous plans remain."""
        # Only `restore` repairs the table, as its caller also discards the samples of another one.
        if not self.is_intact():
            raise FileNotFoundError(errno.ENOENT, "another process has changed the sampling rules")
        self._write(data, control, self._foreign_ports)
        self._data_plans, self._control_plans = data, control

    def _write(self, data: Sequence[Plan], control: Sequence[Plan], ports: Collection[str]) -> None:
        table = Table(self._id, self._chains, tuple(rules.build_sets(data, control, ports)))
        if self._writer.write_tables([table]) or self._writer.errors:
            self._handle, self._is_damaged = None, True
        for reason in self._writer.errors.values():
            raise TapError(reason)

    def _remove_table(self) -> None:
        if self._is_replaced():
            return
        with contextlib.suppress(OSError):
            # Another handle means that the table belongs to another process.
            if self._handle in (None, nftables.read_table_handle(self._id)):
                nftables.remove_table(self._id)

    def close(self) -> None:
        self._resources.close()


Source = RuleSource | SocketSource
