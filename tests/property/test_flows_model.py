"""Tests the incremental diffs of `FlowTable` against a model that recomputes all flows."""

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from meshnet.core.fastpath.flows import FlowTable
from meshnet.ids import Endpoint, PeerName
from meshnet.ports import EspKey, Flow, FlowDiff, Seal
from support.samples import ALICE, BOB, CAROL, endpoint, mac

pytestmark = pytest.mark.slow

NAMES = [ALICE.name, BOB.name, CAROL.name]
PEERS = st.sampled_from(NAMES)
MACS = st.sampled_from([mac(number) for number in range(6)])
KEY = EspKey(256, bytes(36))
FIRST = endpoint(1)
ENDPOINTS = st.sampled_from([FIRST, FIRST._replace(port=7000), endpoint(2), endpoint(3)])


def heartbeat_mac(peer: PeerName) -> bytes:
    return mac(100 + NAMES.index(peer))


class FlowsAgainstModel(RuleBasedStateMachine):
    """Checks `FlowTable` against a model that recomputes the desired flows on every step."""

    @initialize()
    def start(self) -> None:
        self.table = FlowTable()
        self.owners: dict[bytes, PeerName | None] = {}
        self.tunnels: dict[PeerName, tuple[Endpoint, bool]] = {}
        self.installed: dict[bytes, Flow] = {}
        self.sealed: dict[str, Seal] = {}
        """The desired seals, by IP address."""
        self.seals: dict[str, Seal] = {}
        """The seals installed in the kernel."""
        self.open: set[str] = set()
        self.touched: set[bytes] = set()
        """MAC addresses whose flows may have changed since the last complete diff."""

    def compute_desired(self) -> dict[bytes, Flow]:
        flows = {}
        for address, owner in self.owners.items():
            if owner is None:
                flows[address] = Flow(None, None, is_here=True)
            elif owner in self.tunnels:
                at, in_use = self.tunnels[owner]
                flows[address] = Flow(at, at if in_use else None)
            else:
                flows[address] = Flow(None, None)
        return flows | {heartbeat_mac(peer): Flow(at, at) for peer, (at, _) in self.tunnels.items()}

    def touch(self, peer: PeerName) -> None:
        self.touched |= {address for address, owner in self.owners.items() if owner == peer}
        self.touched.add(heartbeat_mac(peer))

    @rule(address=MACS, owner=st.one_of(st.none(), PEERS))
    def announce(self, address: bytes, owner: PeerName | None) -> None:
        self.table.set_owner(address, owner)
        self.owners[address] = owner
        self.touched.add(address)

    @rule(address=MACS)
    def forget(self, address: bytes) -> None:
        self.table.forget(address)
        self.owners.pop(address, None)
        self.touched.add(address)

    @rule(peer=PEERS, at=ENDPOINTS, sealed=st.booleans())
    def open_tunnel(self, peer: PeerName, at: Endpoint, sealed: bool) -> None:
        if any(at.host == other.host for n, (other, _) in self.tunnels.items() if n != peer):
            return  # Two peers never share an IP address.
        self.close_tunnel(peer)
        if sealed:
            self.sealed[at.host] = Seal(KEY, KEY, at.port)
            self.table.seal(at.host, self.sealed[at.host])
        self.table.open_tunnel(peer, at, heartbeat_mac(peer))
        self.tunnels[peer] = at, False
        self.touch(peer)

    @rule(peer=PEERS, use=st.booleans())
    def use_tunnel(self, peer: PeerName, use: bool) -> None:
        if peer in self.tunnels:
            self.table.use_tunnel(peer, use=use)
            self.tunnels[peer] = self.tunnels[peer][0], use
            self.touch(peer)

    @rule(peer=PEERS)
    def close_tunnel(self, peer: PeerName) -> None:
        self.touch(peer)
        self.table.close_tunnel(peer)
        at, _ = self.tunnels.pop(peer, (None, False))
        if at is not None and self.sealed.pop(at.host, None) is not None:
            self.table.unseal(at.host)

    @rule()
    def lose_all(self) -> None:
        self.table.forget_installed()
        self.installed.clear()
        self.open.clear()
        self.seals.clear()
        self.touched = set(self.compute_desired())

    @rule(limit=st.integers(1, 4))
    def apply_some(self, limit: int) -> None:
        diff = self.table.take_diff(limit)
        if diff is not None:
            assert len(diff.flows) <= limit
            self.apply_diff(diff)

    @rule()
    def apply(self) -> None:
        diff = self.table.take_diff()
        if diff is not None:
            self.apply_diff(diff)
        self.touched.clear()
        assert self.installed == self.compute_desired() == self.table.installed
        assert self.open == {at.host for at, _ in self.tunnels.values()}
        assert self.seals == self.sealed
        assert self.table.take_diff() is None

    def apply_diff(self, diff: FlowDiff) -> None:
        """Apply a diff in the driver's order: new seals, then flows, then removed seals."""
        self.seals |= {host: seal for host, seal in diff.seals.items() if seal is not None}
        assert diff.flows.keys() <= self.touched, "unchanged flows must not be in a diff"
        for address, flow in diff.flows.items():
            assert flow != self.installed.get(address), "a diff must not repeat an installed flow"
            if flow is None:
                del self.installed[address]
            else:
                self.installed[address] = flow
        assert not self.open & set(diff.opened)
        assert self.open >= set(diff.closed)
        self.open = (self.open | set(diff.opened)) - set(diff.closed)
        for host in [host for host, seal in diff.seals.items() if seal is None]:
            del self.seals[host]
            unencrypted = {at.host for at, _ in self.tunnels.values()} - self.sealed.keys()
            remaining = {flow.goes_by.host for flow in self.installed.values() if flow.goes_by}
            assert host in unencrypted or host not in remaining, "a flow must not outlive its seal"

    @invariant()
    def holds_no_stale_macs(self) -> None:
        assert sum(map(len, self.table._macs_by_peer.values())) <= len(self.owners)


TestFlowsAgainstModel = FlowsAgainstModel.TestCase
