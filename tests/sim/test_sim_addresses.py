"""IPAM gives each address one owner and one user, under any fault schedule."""

from ipaddress import ip_address, ip_network

import pytest

from meshnet.features.ipam import AddressInUse
from meshnet.features.ipam.allocations import Allocations, Use
from meshnet.features.ipam.allocator import Allocator
from meshnet.features.ipam.free_list import FreeList
from meshnet.features.ipam.messages import AddressRequest, Outcome, OwnersRequest, SpaceRequest
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.range_map import OwnerRecord, RangeMap
from meshnet.ids import PeerName
from meshnet.wire.identity import Identity
from support.address_world import SAFEGUARDS, draw_schedule, simulate
from support.matrix import IS_DEEP, expand_seed, seeds
from support.samples import ALICE, BOB

SCHEDULES_PER_SEED = 500 if IS_DEEP else 20

COMMON_SCHEDULES = [(seed, draw_schedule(seed)) for seed in range(100)]
# Schedules for the safeguards that random schedules rarely exercise.
RARE_SCHEDULES = {
    # A peer dies right after a transfer, before the new owner has confirmed it.
    "removal_order": [(189, [(1, "pause", 0, 0), (40, "wipe", 1, 38), *[(0, "rmpeer", 0, 0)] * 4])],
    # Two peers remove the same peer concurrently.
    "successor": [
        (70, [(14.1, "wipe", 2, 58), (9.5, "rmpeer", 2, 13), *[(0.1, "rmpeer", 4, 27)] * 2]),
        (153, [(15, "wipe", 0, 4), (8, "rmpeer", 3, 40), *[(0, "rmpeer", 1, 40)] * 2]),
        (410, [(6, "wipe", 2, 2), (12, "rmpeer", 0, 38), *[(0, "rmpeer", 3, 26)] * 2]),
    ],
    # A peer receives the address before a range without knowing that the range was reclaimed.
    "next_version": [
        (
            672,
            [
                (5.2, "wipe", 1, 22),
                (13, "rmpeer", 4, 32),
                (0.6, "kill", 0, 33),
                (5, "rmpeer", 0, 22),
            ],
        ),
        (
            673,
            [(10, "wipe", 3, 48), (7, "rmpeer", 2, 44), (1, "kill", 1, 18), (7, "rmpeer", 4, 17)],
        ),
    ],
}


@pytest.mark.parametrize("seed", seeds(3, first=0))
def test_no_address_has_two_owners_and_mesh_converges(seed: int) -> None:
    batch = expand_seed(seed, SCHEDULES_PER_SEED)
    violations = {each: simulate(each, draw_schedule(each)) for each in batch}
    assert {each: violation for each, violation in violations.items() if violation} == {}


@pytest.mark.parametrize("seed", [11195, 21093, 24109, 40146])
def test_full_disk_during_initialisation(seed: int) -> None:
    assert simulate(seed, draw_schedule(seed)) is None


def test_owner_is_removed_after_older_release_deleted_its_records() -> None:
    assert simulate(47377, draw_schedule(47377)) is None


def test_one_duplicate_survives_clock_skew_before_partition_heals() -> None:
    assert simulate(91062, draw_schedule(91062)) is None


def test_hosts_started_in_sequence_initialise_range_once() -> None:
    assert simulate(5609, []) is None


@pytest.mark.slow
@pytest.mark.parametrize("safeguard", SAFEGUARDS)
def test_disabling_a_safeguard_breaks_an_invariant(safeguard: str) -> None:
    schedules = RARE_SCHEDULES.get(safeguard, COMMON_SCHEDULES)
    assert any(simulate(seed, faults, without=safeguard) for seed, faults in schedules)


@pytest.mark.parametrize("safeguard", RARE_SCHEDULES)
def test_rare_schedules_pass_with_their_safeguard(safeguard: str) -> None:
    assert not any(simulate(seed, faults) for seed, faults in RARE_SCHEDULES[safeguard])


# Tests of `Allocator`, the class that drivers use.

RANGE = ip_network("10.32.0.0/28")
FIRST = ip_address("10.32.0.1")


def build_initialising_allocator(identity: Identity) -> Allocator:
    """Return an allocator without peers, which owns the range once its delta is persisted."""
    allocator = Allocator(identity.name, RANGE, Allocations(), OwnerMap())
    allocator.handle_timer(0.0)
    return allocator


def build_sole_owner() -> tuple[Allocator, OwnerMap]:
    """Return Alice's allocator, which owns the whole range, and the records that it wrote."""
    alice = build_initialising_allocator(ALICE)
    delta = alice.ownership.pending_delta
    assert delta is not None
    alice.ownership.learn(delta)
    alice.ownership.acknowledge_write(delta)
    return alice, delta


def test_claim_succeeds_or_reports_address_in_use() -> None:
    alice, written = build_sole_owner()
    assert alice.claim("web", FIRST, 1.0)
    assert alice.claim("web", FIRST, 2.0)
    with pytest.raises(AddressInUse, match="in use by web"):
        alice.claim("db", FIRST, 3.0)
    bob = Allocator(BOB.name, RANGE, Allocations(), written)
    bob.set_peers([ALICE.name], expects_peers=True)
    assert not bob.claim("db", FIRST, 4.0)
    bob.handle_timer(4.0)
    [(peer, request)] = bob.requests
    assert (peer, request) == (ALICE.name, AddressRequest(FIRST, None))
    bob.handle_response(peer, request, alice.handle_request(BOB.name, request, 4.0), 4.0)
    with pytest.raises(AddressInUse, match="in use by web"):
        bob.claim("db", FIRST, 5.0)
    alice.release("web", 6.0)
    assert not bob.claim("db", FIRST, 6.0)
    bob.handle_response(peer, request, alice.handle_request(BOB.name, request, 6.0), 6.0)
    assert bob.claim("db", FIRST, 7.0)
    with pytest.raises(AddressInUse):
        bob.claim("other", FIRST, 8.0)


@pytest.mark.parametrize("is_owner_transient", [False, True])
def test_transient_peer_loses_a_conflict_despite_its_older_allocation(is_owner_transient) -> None:
    alice, written = build_sole_owner()
    bob = Allocator(BOB.name, RANGE, Allocations(), written)
    program, node = (alice, bob) if is_owner_transient else (bob, alice)
    program.is_transient = True
    program.adopt(Use("old", FIRST, 1.0))
    node.adopt(Use("young", FIRST, 2.0))
    for client, name, server, other in (bob, BOB, alice, ALICE), (alice, ALICE, bob, BOB):
        client.set_peers([other.name], expects_peers=True)
        client.handle_timer(3.0)
        for peer, request in client.requests:
            if isinstance(request, AddressRequest):
                response = server.handle_request(name.name, request, 3.0)
                client.handle_response(peer, request, response, 3.0)
    assert [(each.use.id, each.holder) for each in program.lost] == [("old", "young")]
    assert not node.lost
    assert node.uses.find(FIRST) is not None


def test_ephemeral_host_takes_no_address_back_from_its_new_user() -> None:
    alice, written = build_sole_owner()
    assert alice.claim("young", FIRST, 2.0)
    bob = Allocator(BOB.name, RANGE, Allocations(), written)
    bob.is_ephemeral = True
    bob.adopt(Use("old", FIRST, 1.0))
    bob.set_peers([ALICE.name], expects_peers=True)
    bob.handle_timer(3.0)
    [(peer, request)] = bob.requests
    bob.handle_response(peer, request, alice.handle_request(BOB.name, request, 3.0), 3.0)
    assert [each.use.id for each in bob.lost] == ["old"]


def test_removal_outlives_the_fragment_of_its_remover() -> None:
    dead, removed = PeerName(b"d" * 16), PeerName(b"r" * 16)
    records = OwnerRecord(0, 7, 1, dead, 2), OwnerRecord(8, 15, 2, removed, 1)
    written = OwnerMap({RANGE: RangeMap(records)})
    alice = Allocator(ALICE.name, RANGE, Allocations(), written)
    alice.ownership.remove(removed)
    bob = Allocator(BOB.name, RANGE, Allocations(), written.merge(alice.ownership.pending_delta))
    bob.ownership.remove(ALICE.name)
    bob.ownership.learn(written)
    assert bob.ownership.count_by_owner() == {dead: 8}


def test_lost_address_is_not_reported_after_its_container_exits() -> None:
    alice, written = build_sole_owner()
    assert alice.claim("old", FIRST, 1.0)
    bob = Allocator(BOB.name, RANGE, Allocations(), written)
    bob.adopt(Use("young", FIRST, 2.0))
    request = AddressRequest(FIRST, 1.0)
    bob.handle_response(ALICE.name, request, alice.handle_request(BOB.name, request, 3.0), 3.0)
    assert len(bob.lost) == 1
    bob.release("young", 4.0)
    assert not bob.lost


def test_last_free_addresses_are_transferred_only_on_urgent_request() -> None:
    alice, _ = build_sole_owner()
    for number in range(13):
        assert alice.allocate(str(number), RANGE, 1.0) is not None
    assert alice.allocate("13", RANGE, 1.0) is not None
    assert alice.allocate("14", RANGE, 1.0) is None
    alice.release("13", 1.0)
    outcomes = [
        alice.handle_request(BOB.name, SpaceRequest(RANGE, is_spare), 1.0).outcome
        for is_spare in (True, False, False)
    ]
    assert outcomes == [Outcome.NO, Outcome.YES, Outcome.NO]


def test_released_id_gets_its_previous_addresses_back() -> None:
    alice, _ = build_sole_owner()
    halves = list(RANGE.subnets())
    previous = [alice.allocate("web", half, 1.0) for half in halves]
    assert alice.claim("web", ip_address("192.168.7.1"), 1.0)
    alice.release("web", 2.0)
    assert [alice.allocate("web", half, 3.0) for half in halves] == previous


def test_invalid_id_does_not_consume_an_address() -> None:
    alice, _ = build_sole_owner()
    free = alice.ownership.count_free(RANGE)
    for bad in ("x" * 256, "a\nb"):
        with pytest.raises(ValueError, match="control characters"):
            alice.allocate(bad, RANGE, 1.0)
        with pytest.raises(ValueError, match="control characters"):
            alice.claim(bad, FIRST, 1.0)
    assert alice.ownership.count_free(RANGE) == free


def test_nothing_is_allocated_or_transferred_before_init_is_durable() -> None:
    alice = build_initialising_allocator(ALICE)
    delta = alice.ownership.pending_delta
    assert delta is not None
    alice.ownership.learn(delta)  # The channel reflects a write before it is durable.
    assert alice.allocate("web", RANGE, 0.1) is None
    request = SpaceRequest(RANGE, False)
    assert alice.handle_request(BOB.name, request, 0.1).outcome == Outcome.NO
    alice.ownership.acknowledge_write(delta)
    assert alice.allocate("web", RANGE, 0.1) is not None
    assert alice.handle_request(BOB.name, request, 0.1).outcome == Outcome.YES


def test_unpersisted_init_is_discarded_once_another_peer_initialises() -> None:
    alice = build_initialising_allocator(ALICE)
    bob = build_initialising_allocator(BOB)
    assert bob.ownership.pending_delta is not None
    alice.ownership.learn(bob.ownership.pending_delta)
    assert alice.ownership.pending_delta is None
    assert alice.ownership.count_by_owner() == {BOB.name: 16}


def test_stalled_init_is_reconsidered() -> None:
    alice = build_initialising_allocator(ALICE)
    alice.set_peers([BOB.name], expects_peers=True)
    alice.handle_timer(0.4)
    assert alice.ownership.pending_delta is not None
    alice.handle_timer(0.6)
    assert alice.ownership.pending_delta is None
    assert [request for _, request in alice.requests] == [OwnersRequest()]
    assert alice.allocate("web", RANGE, 0.7) is None


def test_removal_of_the_only_owner_starts_a_new_election() -> None:
    alice = Allocator(ALICE.name, RANGE, Allocations(), OwnerMap())
    alice.set_peers([BOB.name], expects_peers=True)
    alice.handle_timer(0.0)
    alice.ownership.learn(build_initialising_allocator(BOB).ownership.pending_delta)
    alice.handle_timer(1.0)
    alice.ownership.learn(
        OwnerMap()
    )  # An eviction deletes the owner's fragment on all hosts at once.
    alice.handle_timer(100.0)
    assert alice.ownership.pending_delta is None


def test_separate_meshes_transfer_different_ranges_to_second_host() -> None:
    transfers = set()
    for start in (1000, 2000, 900_000):
        space = FreeList(start)
        space.add(0, 2**20 - 1)
        space.take(1, 2**20 - 2, 0.0)
        transfers.update(space.select_for_transfer(16, 1, 2**20 - 2, lambda _: False))
    assert [last - first + 1 for first, last in transfers] == [16] * 3
