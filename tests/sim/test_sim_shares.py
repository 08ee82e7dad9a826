"""Free addresses are spread over the hosts in advance, and rebalancing comes to rest."""

import random
from ipaddress import ip_network

import pytest

from meshnet.features.ipam.allocations import Allocations
from meshnet.features.ipam.allocator import Allocator
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.features.ipam.range_map import OwnerRecord, RangeMap
from meshnet.ids import PeerName
from support.matrix import IS_DEEP

pytestmark = pytest.mark.timeout(3600 if IS_DEEP else 600)

BRIDGE_PORTS = 1024


class Fleet:
    """Allocators on a lossless network, which learn the owner map before each of their steps."""

    def __init__(self, range_="10.32.0.0/12"):
        self.range, self.owner_map = ip_network(range_), OwnerMap()
        self.hosts: dict[PeerName, Allocator] = {}
        self.random, self.now, self.request_count = random.Random(1), 0.0, 0
        [self.founder] = self.join()

    def join(self, count=1, **options):
        names = [PeerName(self.random.randbytes(16)) for _ in range(count)]
        for name in names:
            self.hosts[name] = Allocator(name, self.range, Allocations(), self.owner_map, **options)
            self.hosts[name].allocate("host", self.range, self.now)
        self.settle()
        assert all(self.hosts[name].allocate("host", self.range, self.now) for name in names)
        return names

    def replace(self, dead):
        del self.hosts[dead]
        [new] = self.join()
        self.hosts[new].ownership.remove(dead)
        self.settle()

    def churn(self, count, *, permanent, lease):
        """Replace the oldest hosts, and remove each only ``lease`` replacements after its death."""
        dead = []
        for _ in range(count):
            dead.append(list(self.hosts)[permanent])
            del self.hosts[dead[-1]]
            [new] = self.join()
            if len(dead) > lease:
                self.hosts[new].ownership.remove(dead.pop(0))
                self.settle()
            yield

    def sync(self, name):
        host = self.hosts[name]
        host.set_peers([each for each in self.hosts if each != name], expects_peers=False)
        host.ownership.learn(self.owner_map)
        while (delta := host.ownership.pending_delta) is not None:
            self.owner_map.apply(delta)
            host.ownership.acknowledge_write(delta)
        return host

    def settle(self):
        """Run until no allocator has a timer."""
        for _ in range(200):
            self.now += 30
            before = self.owner_map.copy()
            for name, host in self.hosts.items():
                self.sync(name).handle_timer(self.now)
                while host.requests:
                    donor, request = host.requests.popleft()
                    response = self.sync(donor).handle_request(name, request, self.now)
                    host.handle_response(donor, request, response, self.now)
                    host.handle_timer(self.now)
                    self.request_count += 1
                self.sync(name)
            is_idle = all(host.next_deadline() is None for host in self.hosts.values())
            if is_idle and before == self.owner_map:
                return
        pytest.fail("rebalancing does not come to rest")

    def list_free(self, subnet=None):
        return [host.ownership.count_free(subnet or self.range) for host in self.hosts.values()]


@pytest.mark.parametrize("range_", ["10.32.0.0/12", "fd00::/64"])
def test_each_host_can_fill_its_bridge_and_the_mesh_doubles_without_its_founder(range_):
    fleet, count = Fleet(range_), 200 if IS_DEEP else 8
    fleet.join(count - 1)
    assert min(fleet.list_free()) >= BRIDGE_PORTS
    assert fleet.request_count <= 3 * count
    del fleet.hosts[fleet.founder]
    fleet.join(count)
    assert min(fleet.list_free()) >= BRIDGE_PORTS / 2


@pytest.mark.parametrize("range_", ["10.32.0.0/24", "10.244.0.0/20", "fd00::/120"])
def test_small_range_is_shared_in_proportion(range_):
    fleet = Fleet(range_)
    for count in range(2, 7):
        fleet.join()
        assert min(fleet.list_free()) >= 0.65 * fleet.range.num_addresses / count


@pytest.mark.parametrize("range_", ["10.32.0.0/12", "10.32.4.0/23"])
def test_subnet_is_shared_among_the_hosts_that_use_it(range_):
    fleet, subnet = Fleet(range_), ip_network("10.32.5.0/24")
    fleet.join(3)
    for host in fleet.hosts.values():
        host.rebalancer.add_subnet(subnet)
    fleet.settle()
    assert min(fleet.list_free(subnet)) >= 40


def test_restored_host_does_not_override_a_transfer_that_it_has_forgotten():
    fleet = Fleet("10.32.0.0/22")
    name, other, recipient = (PeerName(bytes([n]) * 16) for n in (1, 2, 3))
    records = (0, 99, 2, other, 5), (100, 119, 5, name, 1), (120, 1023, 1, name, 2)
    backup = OwnerMap({fleet.range: RangeMap(OwnerRecord(*each) for each in records)})
    original, restored = (Allocator(name, fleet.range, Allocations(), backup) for _ in range(2))
    transfer = original.ownership.transfer_free(recipient, fleet.range, 200)
    restored.set_peers([other], expects_peers=True)
    for now in 0.0, 30.0:
        restored.handle_timer(now)
    restored.ownership.learn(backup.merge(transfer))
    assert restored.ownership.count_by_owner()[recipient] == 200


def test_donor_overwrites_its_outdated_records_with_the_one_that_supersedes_them():
    range_ = ip_network("10.32.0.0/22")
    name, successor, *recipients = (PeerName(bytes([n]) * 16) for n in range(1, 11))
    initial = OwnerMap({range_: RangeMap([OwnerRecord(0, 1023, 1, name, 1)])})
    donor = Allocator(name, range_, Allocations(), initial)
    for offset, recipient in enumerate(recipients):
        donor.ownership.transfer_address(recipient, range_[offset])
    current = donor.ownership.pending_delta.merge(
        OwnerMap({range_: RangeMap([OwnerRecord(0, 7, 4, successor, 1)])})
    )
    donor.ownership.learn(current)
    assert donor.ownership.pending_delta == current


def test_program_gets_no_share():
    fleet = Fleet()
    fleet.join(is_transient=True)
    assert fleet.list_free()[1] < 16


def test_ephemeral_hosts_take_few_addresses_and_more_on_demand():
    fleet, ephemeral = Fleet("10.32.0.0/24"), set()
    options = {"list_ephemeral": lambda: ephemeral}
    state = fleet.range, fleet.hosts[fleet.founder].uses, fleet.owner_map
    fleet.hosts[fleet.founder] = Allocator(fleet.founder, *state, **options)
    for number in range(24):
        ephemeral.add(name := PeerName(bytes([number + 1]) * 16))
        host = Allocator(name, fleet.range, Allocations(), fleet.owner_map, **options)
        fleet.hosts = {fleet.founder: fleet.hosts[fleet.founder], name: host}
        for container in map(str, range(50 if number == 23 else 1)):
            host.allocate(container, fleet.range, fleet.now)
            fleet.settle()
            assert host.allocate(container, fleet.range, fleet.now)


@pytest.mark.parametrize(("range_", "permanent"), [("10.32.0.0/19", 0), ("10.32.0.0/16", 1)])
def test_ephemeral_hosts_get_shares_of_a_large_range_or_among_themselves(range_, permanent):
    fleet = Fleet(range_)
    options = {"list_ephemeral": lambda: list(fleet.hosts)[permanent:]}
    state = fleet.range, fleet.hosts[fleet.founder].uses, fleet.owner_map
    fleet.hosts[fleet.founder] = Allocator(fleet.founder, *state, **options)
    fleet.join(2, **options)
    assert min(fleet.list_free()) >= BRIDGE_PORTS


def test_requests_stop_if_the_richest_host_uses_its_addresses():
    fleet = Fleet("10.32.0.0/24")
    for number in range(160):
        assert fleet.hosts[fleet.founder].allocate(str(number), fleet.range, fleet.now)
    fleet.join()
    assert fleet.list_free()[0] >= 50


@pytest.mark.parametrize(("outage_s", "has_share"), [(15, True), (400, False)])
def test_requests_to_a_silent_donor_are_repeated_for_a_limited_time(outage_s, has_share):
    fleet, name = Fleet(), PeerName(b"n" * 16)
    host = fleet.hosts[name] = Allocator(name, fleet.range, Allocations(), fleet.owner_map)
    fleet.sync(name)
    for _ in range(outage_s):
        fleet.now += 1
        host.handle_timer(fleet.now)
        while host.requests:
            host.handle_response(*host.requests.popleft(), None, fleet.now)
    fleet.settle()
    assert (min(fleet.list_free()) >= BRIDGE_PORTS) == has_share


def test_dead_hosts_do_not_drain_the_permanent_ones():
    fleet = Fleet()
    fleet.join()
    for _ in range(700 if IS_DEEP else 20):
        for name in fleet.join(2):
            del fleet.hosts[name]
    assert sum(fleet.list_free()) > fleet.range.num_addresses / 2


def test_all_hosts_are_replaced_repeatedly_within_one_lease():
    fleet = Fleet()
    fleet.join(4)
    for _ in range(20):
        del fleet.hosts[next(iter(fleet.hosts))]
        fleet.join()
    assert min(fleet.list_free()) >= 256


@pytest.mark.slow
def test_rolling_replacement_can_go_on_although_no_host_outlives_a_lease():
    fleet = Fleet()
    fleet.join(4)
    for _ in fleet.churn(600 if IS_DEEP else 60, permanent=0, lease=10):
        assert sum(fleet.list_free()) >= 5 * BRIDGE_PORTS
        assert len(fleet.owner_map[fleet.range]) < 250


@pytest.mark.slow
def test_permanent_hosts_reclaim_expired_shares_while_other_hosts_keep_dying():
    fleet = Fleet()
    fleet.join(3)
    list(fleet.churn(60, permanent=2, lease=10))
    assert sum(fleet.list_free()) > 0.85 * fleet.range.num_addresses
    assert len(fleet.owner_map[fleet.range]) < 80


@pytest.mark.slow
def test_permanent_hosts_reclaim_expired_shares_although_they_restart_within_each_lease():
    fleet = Fleet()
    permanent = [fleet.founder, *fleet.join()]
    fleet.join(2)
    fleet.now += (lease_s := 3000)
    for step, _ in enumerate(fleet.churn(600 if IS_DEEP else 60, permanent=2, lease=10)):
        for name in permanent if step % 5 == 0 else ():
            state = fleet.hosts[name].uses, fleet.owner_map
            fleet.hosts[name] = Allocator(name, fleet.range, *state, peer_lease_s=lease_s)
    assert sum(fleet.list_free()) > 0.85 * fleet.range.num_addresses


@pytest.mark.slow
def test_removed_hosts_addresses_do_not_accumulate_behind_a_dead_founder():
    fleet = Fleet()
    fleet.join(3)
    del fleet.hosts[fleet.founder]
    for _ in range(1400 if IS_DEEP else 80):
        fleet.replace(next(iter(fleet.hosts)))
    assert min(fleet.list_free()) >= BRIDGE_PORTS


@pytest.mark.slow
@pytest.mark.parametrize("permanent", [0, 2])
def test_owner_map_levels_off_under_endless_replacement(permanent):
    fleet = Fleet()
    fleet.join(4)
    for _ in range(2000 if IS_DEEP else 150):
        fleet.replace(fleet.random.choice(list(fleet.hosts)[permanent:]))
        assert len(fleet.owner_map[fleet.range]) < 80
