"""The learning switch: forwarding, learning, ageing and frame validation."""

import pytest

from meshnet.core.switch import switch as switch_module
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.core.switch.switch import (
    FLAPPING_MOVES,
    FLAPPING_WINDOW_S,
    MAC_AGE_S,
    MAX_MACS,
    Switch,
    Verdict,
)
from meshnet.core.workers.worker import CachedSwitch
from meshnet.wire.packets import PROBE_MAC
from support.samples import ALICE, BOB, BROADCAST, ethernet, mac

OURS, OTHERS, MOVING = mac(1), mac(2), mac(3)
MULTICAST = bytes.fromhex("3333000000fb")


@pytest.fixture
def switch() -> Switch:
    return Switch(DEFAULT_OVERLAY_MTU)


@pytest.mark.parametrize("destination", [BROADCAST, MULTICAST, OTHERS])
def test_groups_and_unknown_addresses_are_flooded(switch: Switch, destination: bytes) -> None:
    assert switch.from_local(ethernet(destination, OURS), 0.0) is Verdict.FLOOD


def test_source_address_is_learned_for_the_return_path(switch: Switch) -> None:
    assert switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, 0.0) is Verdict.FLOOD
    assert switch.from_local(ethernet(OTHERS, OURS), 0.0) == ALICE.name


def test_local_traffic_is_not_forwarded(switch: Switch) -> None:
    switch.from_local(ethernet(BROADCAST, OURS), 0.0)
    assert switch.from_local(ethernet(OURS, MOVING), 0.0) is Verdict.LOCAL


def test_frame_from_a_peer_goes_only_to_the_local_segment(switch: Switch) -> None:
    # Split horizon: each peer reaches all others itself. The verdict distinguishes floods from
    # known local destinations, because only floods are rate-limited.
    switch.from_peer(ethernet(BROADCAST, OTHERS), BOB.name, 0.0)
    switch.from_local(ethernet(BROADCAST, OURS), 0.0)
    for destination in (BROADCAST, OTHERS, mac(77)):
        assert switch.from_peer(ethernet(destination, MOVING), ALICE.name, 0.0) is Verdict.FLOOD
    assert switch.from_peer(ethernet(OURS, MOVING), ALICE.name, 0.0) is Verdict.LOCAL
    later = MAC_AGE_S + 1.0
    assert switch.from_peer(ethernet(OURS, MOVING), ALICE.name, later) is Verdict.FLOOD


def test_moves_between_any_ports_take_effect_immediately(switch: Switch) -> None:
    def lookup() -> object:
        return switch.from_local(ethernet(MOVING, OURS), 1.0)

    for _ in range(2):
        switch.from_peer(ethernet(BROADCAST, MOVING), ALICE.name, 1.0)
        assert lookup() == ALICE.name
        switch.from_peer(ethernet(BROADCAST, MOVING), BOB.name, 1.0)
        assert lookup() == BOB.name
        switch.from_local(ethernet(BROADCAST, MOVING), 1.0)
        assert lookup() is Verdict.LOCAL


def test_aged_out_address_is_flooded_again(switch: Switch) -> None:
    switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, 0.0)
    assert switch.from_local(ethernet(OTHERS, OURS), MAC_AGE_S) == ALICE.name
    assert switch.from_local(ethernet(OTHERS, OURS), MAC_AGE_S + 0.1) is Verdict.FLOOD


def test_traffic_refreshes_an_entry(switch: Switch) -> None:
    for now in (0.0, MAC_AGE_S, 2 * MAC_AGE_S):
        switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, now)
    assert switch.from_local(ethernet(OTHERS, OURS), 3 * MAC_AGE_S) == ALICE.name


def test_sweep_removes_only_aged_out_entries(switch: Switch) -> None:
    switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, 0.0)
    switch.from_peer(ethernet(BROADCAST, MOVING), ALICE.name, 10.0)
    switch.sweep(MAC_AGE_S)
    assert len(switch) == 2
    switch.sweep(MAC_AGE_S + 5.0)
    assert len(switch) == 1
    assert switch.from_local(ethernet(MOVING, OURS), MAC_AGE_S + 5.0) == ALICE.name


def test_flushing_a_peer_removes_only_its_addresses(switch: Switch) -> None:
    switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, 0.0)
    switch.from_peer(ethernet(BROADCAST, MOVING), BOB.name, 0.0)
    switch.forget_peer(ALICE.name)
    assert switch.from_local(ethernet(OTHERS, OURS), 0.0) is Verdict.FLOOD
    assert switch.from_local(ethernet(MOVING, OURS), 0.0) == BOB.name


@pytest.mark.parametrize("source", [BROADCAST, MULTICAST])
def test_multicast_source_is_rejected_and_never_learned(switch: Switch, source: bytes) -> None:
    frame = ethernet(OURS, source)
    assert switch.from_local(frame, 0.0) is Verdict.BAD_SOURCE
    assert switch.from_peer(frame, ALICE.name, 0.0) is Verdict.BAD_SOURCE
    assert len(switch) == 0
    assert switch.from_local(ethernet(source, OURS), 0.0) is Verdict.FLOOD


def test_frame_size_limits_are_exact(switch: Switch) -> None:
    header = ethernet(BROADCAST, OURS, b"")
    largest = header.ljust(switch.max_frame_bytes, b"\0")
    for verdict, frame in (
        (Verdict.RUNT, b""),
        (Verdict.RUNT, header[:-1]),
        (None, header),
        (None, largest),
        (Verdict.OVERSIZED, largest + b"\0"),
    ):
        assert switch.from_local(frame, 0.0) is (verdict or Verdict.FLOOD)
        assert switch.from_peer(frame, ALICE.name, 0.0) is (verdict or Verdict.FLOOD)


def test_rejected_frame_is_not_learned(switch: Switch) -> None:
    switch.from_peer(ethernet(BROADCAST, OTHERS).ljust(9000), ALICE.name, 0.0)
    assert len(switch) == 0


def test_vlan_tag_affects_neither_forwarding_nor_the_mtu(switch: Switch) -> None:
    full_packet = bytes(DEFAULT_OVERLAY_MTU)
    tagged = OTHERS + OURS + bytes.fromhex("81000064 0800") + full_packet
    switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, 0.0)
    assert switch.from_local(tagged, 0.0) == ALICE.name


def test_a_full_table_learns_nothing_new_but_still_follows_moves(
    switch: Switch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(switch_module, "MAX_MACS", 100)
    for number in range(100):
        switch.from_peer(ethernet(BROADCAST, mac(1000 + number)), ALICE.name, 0.0)
    switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, 0.0)
    assert len(switch) == 100
    assert switch.from_local(ethernet(OTHERS, mac(1000)), 0.0) is Verdict.FLOOD
    switch.from_peer(ethernet(BROADCAST, mac(1001)), BOB.name, 0.0)
    assert switch.from_local(ethernet(mac(1001), mac(1000)), 0.0) == BOB.name
    switch.sweep(MAC_AGE_S + 1.0)
    switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, MAC_AGE_S + 1.0)
    assert len(switch) == 1


def test_table_holds_exactly_max_macs(switch: Switch) -> None:
    for number in range(MAX_MACS + 10):
        switch.from_peer(ethernet(BROADCAST, mac(number)), ALICE.name, 0.0)
    assert len(switch) == MAX_MACS


def test_new_host_with_a_unicast_first_frame_is_announced_once(switch: Switch) -> None:
    switch.from_peer(ethernet(BROADCAST, OTHERS), ALICE.name, 0.0)
    switch.from_peer(ethernet(BROADCAST, MOVING), BOB.name, 0.0)
    switch.from_local(ethernet(BROADCAST, OURS), 0.0)
    assert switch.arrived == []
    switch.from_local(ethernet(OTHERS, MOVING), 0.0)
    assert switch.arrived == [MOVING]
    switch.from_local(ethernet(OTHERS, MOVING), 0.0)
    switch.from_local(ethernet(OTHERS, OURS), 0.0)
    assert switch.arrived == [MOVING]
    switch.from_peer(ethernet(OURS, MOVING), BOB.name, 0.0)
    switch.from_local(ethernet(OURS, MOVING), 0.0)
    assert switch.arrived == [MOVING, MOVING]
    switch.from_local(ethernet(OTHERS, OURS), MAC_AGE_S + 1.0)
    assert switch.arrived == [MOVING, MOVING], "unknown unicast is flooded, so all peers see it"


def test_full_table_does_not_announce_an_unlearned_host_on_every_frame(
    switch: Switch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(switch_module, "MAX_MACS", 100)
    for number in range(100):
        switch.from_peer(ethernet(BROADCAST, mac(1000 + number)), ALICE.name, 0.0)
    for _ in range(10):
        assert switch.from_local(ethernet(mac(1007), OURS), 0.0) == ALICE.name
    assert switch.arrived == [], "each would be a broadcast to every peer"


def test_only_port_changes_count_as_moves(switch: Switch) -> None:
    for _ in range(3):
        switch.from_local(ethernet(BROADCAST, MOVING), 0.0)
    assert switch.moves == 0
    switch.from_peer(ethernet(BROADCAST, MOVING), ALICE.name, 0.0)
    switch.from_peer(ethernet(BROADCAST, MOVING), BOB.name, 0.0)
    switch.from_peer(ethernet(BROADCAST, MOVING), BOB.name, 0.0)
    switch.from_local(ethernet(BROADCAST, MOVING), 0.0)
    assert switch.moves == 3
    assert switch.flapping == []


def flap(switch: Switch, times: int, *, interval_s: float) -> None:
    for number in range(times):
        peer = ALICE.name if number % 2 else BOB.name
        switch.from_peer(ethernet(BROADCAST, MOVING), peer, number * interval_s)


def test_flapping_address_is_reported_once_per_window(switch: Switch) -> None:
    flap(switch, FLAPPING_MOVES, interval_s=0.01)
    assert switch.flapping == [], "initial learning is not a move"
    flap(switch, 5 * FLAPPING_MOVES, interval_s=0.01)
    assert switch.flapping == [MOVING]


def test_occasional_moves_are_not_flapping(switch: Switch) -> None:
    flap(switch, 10 * FLAPPING_MOVES, interval_s=1.2 * FLAPPING_WINDOW_S / FLAPPING_MOVES)
    assert switch.moves == 10 * FLAPPING_MOVES - 1
    assert switch.flapping == []


def test_move_history_is_limited(switch: Switch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(switch_module, "_MAX_MOVE_HISTORY", 3)
    for number in range(10):
        for peer in (ALICE.name, BOB.name):
            switch.from_peer(ethernet(BROADCAST, mac(number)), peer, 0.0)
    assert switch.moves == 10
    assert len(switch._move_history) == 3


@pytest.mark.parametrize("kind", [Switch, CachedSwitch])
def test_no_peer_may_send_from_the_address_of_the_firewall_probes(kind: type[Switch]) -> None:
    switch = kind(DEFAULT_OVERLAY_MTU)
    switch.owners.reachable = {ALICE.name}
    switch.owners.announce(PROBE_MAC, ALICE.name, 0)
    for peer in ALICE, BOB:
        assert switch.from_peer(ethernet(OURS, PROBE_MAC), peer.name, 0.0) is Verdict.GUARDED
