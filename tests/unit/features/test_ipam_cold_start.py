"""While a large mesh forms, no single donor serves all hosts."""

from ipaddress import ip_network
from itertools import pairwise

from meshnet.features.ipam.allocations import Allocations
from meshnet.features.ipam.allocator import Allocator
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.shares import FULL_SHARE
from meshnet.ids import PeerName
from meshnet.ports import Formation

RANGE = ip_network("10.32.0.0/12")


def form_tree(count, fanout=4, rounds=12, **newcomer_options):
    """Let a tree of hosts allocate; return the addresses, the allocators and the requests."""
    # The first host has the highest name, and so would lose an election.
    names = [PeerName(bytes([count - number]) * 16) for number in range(count)]
    allocators, owners, addresses, requests = {}, OwnerMap(), {}, []
    for number, name in enumerate(names):
        options = {"range_": RANGE} | (newcomer_options if number else {})
        allocator = Allocator(name, uses=Allocations([], epoch_s=0.0), owner_map=owners, **options)
        parents = [names[(number - 1) // fanout]] if number else []
        neighbours = [*parents, *names[fanout * number + 1 :][:fanout]]
        allocator.formation = Formation(True, bool(number), neighbours, is_congested=True)
        allocator.is_joining = bool(number)
        allocator.set_peers([each for each in names if each != name], expects_peers=True)
        allocators[name] = allocator
    for now in range(rounds):
        for allocator in allocators.values():
            allocator.ownership.learn(owners)
        for name, allocator in allocators.items():
            for range_ in allocator.ownership.ranges:
                addresses[name] = allocator.allocate("host", range_, now)
            allocator.handle_timer(now)
            while allocator.requests:
                peer, request = allocator.requests.popleft()
                requests.append(peer)
                response = allocators[peer].handle_request(name, request, now)
                allocator.handle_response(peer, request, response, now)
            if (delta := allocator.ownership.pending_delta) is not None:
                owners.apply(delta)
                allocator.ownership.acknowledge_write(delta)
    return list(addresses.values()), list(allocators.values()), requests


def test_requests_to_the_busiest_host_do_not_grow_with_the_mesh():
    busiest = []
    for count in 10, 40:
        addresses, allocators, requests = form_tree(count)
        assert len(set(addresses) - {None}) == count
        assert min(allocators[0].ownership.count_by_owner().values()) >= 0.75 * FULL_SHARE
        busiest.append(max(map(requests.count, requests)))
    assert busiest[1] <= busiest[0]


def test_hosts_with_poor_neighbours_ask_different_donors():
    """Each hop of a chain halves the addresses, so they cannot reach its end."""
    addresses, allocators, requests = form_tree(40, fanout=1, rounds=40)
    assert min(allocators[0].ownership.count_by_owner().values()) >= FULL_SHARE
    assert len(set(addresses) - {None}) == 40
    assert max(map(requests.count, requests)) <= 10


def test_first_host_adopts_the_range_that_the_newcomers_have_configured():
    configured = ip_network("10.99.0.0/16")
    addresses, _, _ = form_tree(6, range_=configured, is_range_configured=True)
    assert [address in configured for address in addresses] == [True] * 6


def test_overloaded_hosts_rebalance_one_after_another():
    _, allocators, _ = form_tree(20)
    rebalancers = [each.rebalancer for each in allocators]
    for rebalancer in rebalancers:
        rebalancer.handle_timer(100.0, Formation(response_s=12.0, is_congested=True))
        rebalancer.handle_timer(200.0, Formation(response_s=12.0))
    deadlines = sorted(each.deadline for each in rebalancers)
    # Consecutive names are 1/256 of the period apart, which must give each host over a second.
    assert min(b - a for a, b in pairwise(deadlines)) > len(deadlines) / 256
