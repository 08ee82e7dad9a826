"""The planners of several hosts, over a last-writer-wins register with delays and partitions."""

import random
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from meshnet.features.services.backends.planner import LINGER_S, Candidate, Planner
from meshnet.features.services.model import Service, ServiceId
from meshnet.features.services.syntax import MAX_PORTS, build_definition
from meshnet.ids import PEER_NAME_BYTES, PeerName
from support.matrix import seeds

ID, VIP = ServiceId("web"), ip_address("10.32.0.9")
HOSTS = [PeerName(bytes([n]) * PEER_NAME_BYTES) for n in range(4)]
DEFINITIONS = [build_definition(f"80:{port}, {port}", is_declared=True) for port in (1, 2, 3)]
STEP_S = 0.5
PEERS = SimpleNamespace(may_run_elsewhere=lambda _: False, count_preceding=lambda: 0)


class World:
    """``cuts`` stop gossip. A host also takes those in its ``suspects`` for unreachable."""

    def __init__(self, seed):
        self.rng, self.now, self.writes = random.Random(seed), 0.0, 0
        self.planners = {host: Planner(host, PEERS) for host in HOSTS}
        self.services = dict.fromkeys(HOSTS, ((0, 0), None))
        self.records = {host: dict.fromkeys(HOSTS, (0, ())) for host in HOSTS}
        self.cuts, self.suspects = set(), set()

    def set_containers(self, host, definitions):
        version = self.records[host][host][0] + 1
        own = [Candidate(int(self.now), host, str(n), each) for n, each in enumerate(definitions)]
        self.records[host][host] = version, own

    def get_definitions(self):
        return {service and service.definition for _, service in self.services.values()}

    def run(self, duration_s):
        for _ in range(int(duration_s / STEP_S)):
            self.now += STEP_S
            for host in HOSTS:
                self._gossip(host, self.rng.choice(HOSTS))
                self._plan(host)

    def _gossip(self, host, source):
        if (host, source) in self.cuts:
            return
        if self.rng.random() < 0.7:  # The two channels are independent.
            self.services[host] = max(
                self.services[host], self.services[source], key=lambda s: s[0]
            )
        if self.rng.random() < 0.7:
            for owner, record in self.records[source].items():
                self.records[host][owner] = max(self.records[host][owner], record)

    def _plan(self, host):
        candidates = [
            each._replace(
                is_reachable=owner == host or (host, owner) not in self.cuts | self.suspects
            )
            for owner, (_, own) in self.records[host].items()
            for each in own
        ]
        if candidates and not self.records[host][host][1]:
            candidates = None
        (version, _), service = self.services[host]
        plan = self.planners[host].plan(ID, service, candidates, self.now)
        if plan.action:
            written = plan.candidate and Service(ID, plan.candidate.definition, (VIP,))
            self.services[host] = (version + 1, HOSTS.index(host)), written
            self.writes += 1


@pytest.mark.parametrize("seed", seeds(5, first=0))
def test_definition_converges_to_the_newest_container_and_writes_end(seed):
    world = World(seed)
    rng = world.rng
    for _ in range(12):
        side = rng.sample(HOSTS, rng.randrange(3))
        world.cuts = {(a, b) for a in HOSTS for b in HOSTS if (a in side) != (b in side)}
        world.set_containers(rng.choice(HOSTS), rng.choices(DEFINITIONS, k=rng.randrange(3)))
        world.run(rng.uniform(1, 10))
    world.set_containers(newest := rng.choice(HOSTS), DEFINITIONS[:1])
    # Gossip flows, but the hosts disagree for good about who is reachable.
    world.cuts, world.suspects = set(), {(host, newest) for host in rng.sample(HOSTS, 3)}
    for _ in range(2):
        world.run(90)
        writes = world.writes
        world.run(40)
        assert world.writes == writes
        world.suspects = set()
    [definition] = world.get_definitions()
    running = [each for host in HOSTS for each in world.records[host][host][1]]
    assert definition.ports[:2] == DEFINITIONS[0].ports
    assert set(definition.ports[1:]) == {each.definition.ports[1] for each in running}


def test_newer_and_reachable_containers_have_priority_at_the_limit_on_ports():
    def declare(since, ports, *, is_reachable=True):
        definition = build_definition(map(str, ports), is_declared=True)
        return Candidate(since, HOSTS[0], str(since), definition, is_reachable)

    own = range(100, 100 + MAX_PORTS - 1)
    candidates = declare(1, [1]), declare(2, [2]), declare(3, [3], is_reachable=False)
    plan = Planner(HOSTS[0], PEERS).plan(ID, None, [*candidates, declare(4, own)], 0.0)
    assert [each.port for each in plan.candidate.definition.ports] == [*own, 2]


def test_service_outlasts_its_last_container_by_the_linger_time():
    world = World(0)
    world.set_containers(HOSTS[0], DEFINITIONS[:1])
    world.run(20)
    world.cuts = {(a, b) for a in HOSTS for b in HOSTS if HOSTS[0] in (a, b)}
    world.run(LINGER_S + 20)
    assert world.get_definitions() == {DEFINITIONS[0]}  # An unreachable container counts.
    world.cuts = set()
    world.set_containers(HOSTS[0], [])
    world.run(20)
    world.cuts = {(a, b) for a in HOSTS for b in HOSTS if HOSTS[0] in (a, b)}
    world.run(LINGER_S - 21)
    assert world.get_definitions() == {DEFINITIONS[0]}
    world.run(40)
    assert all(world.services[host][1] is None for host in HOSTS[1:])


def test_expiry_waits_for_the_records_of_a_host_that_has_just_returned():
    peers = SimpleNamespace(may_run_elsewhere=lambda _: True, count_preceding=lambda: 0)
    planner, service = Planner(HOSTS[0], peers), Service(ID, DEFINITIONS[0], (VIP,), ())
    planner.plan(ID, service, [Candidate(0, HOSTS[0], "web", DEFINITIONS[0])], 0.0)
    planner.plan(ID, service, [], 0.0)
    healed_at = planner.plan(ID, service, [], LINGER_S).due_at
    peers.may_run_elsewhere = lambda _: False
    plan = planner.plan(ID, service, [], healed_at)
    assert not plan.action
    assert planner.plan(ID, service, [], plan.due_at).action == "remove"
