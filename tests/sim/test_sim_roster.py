"""A locked mesh admits and evicts hosts as its rules say, under partitions and restarts."""

import random

import pytest

from meshnet.core.engine.diagnostics import find_troubles
from meshnet.core.engine.symptoms import Symptoms
from meshnet.events import LinkEstablished, LinkLost, SessionEstablished
from meshnet.testing import Cluster, Nat, Transport
from meshnet.testing.sim.faults import Fault, FaultKind, draw_faults, end_faults, schedule
from meshnet.wire.key_lifetime import KeyLifetime
from meshnet.wire.roster import Admission, Eviction, Promotion
from meshnet.wire.roster_messages import JoinRefusal
from support.clusters import connect_star, form_mesh
from support.locked_cluster import (
    RosterHost,
    add_host,
    add_members,
    have_converged,
    wait_until_converged,
)
from support.matrix import seeds
from support.rosters import (
    LOCK,
    RECOVERY_KEY,
    admit,
    admit_absent,
    build_name,
    build_roster,
    evict,
    promote,
    sign,
)
from support.samples import BROADCAST, ethernet, mac
from support.sparse import line
from support.traffic import Conversation, get_path

KEY_LIFE = KeyLifetime(20.0)


def build_mesh(count: int, *, admins: int = 1, **options) -> list[RosterHost]:
    hosts = connect_star(add_members(Cluster(delay_s=0.005, **options), count, admins=admins))
    wait_until_converged(hosts)
    return hosts


def join(via: RosterHost, token, label: str = "new") -> RosterHost:
    host = add_host(via.cluster, label, token=token)
    host.connect(via)
    return host


def wait_for_admission(host: RosterHost) -> RosterHost:
    host.cluster.run_until(lambda: bool(host.peers), within_s=30.0, every_s=0.1)
    return host


def list_senders(hosts: list[RosterHost], outsider: RosterHost) -> dict[RosterHost, set]:
    """Send unicast and broadcast frames to and from ``outsider``; return each host's sources."""
    cluster = outsider.cluster
    macs = {host: mac(cluster.hosts.index(host) + 1) for host in (*hosts, outsider)}
    for host in macs:
        host.frames.clear()
    for host in hosts:
        for source, to in ((host, outsider), (outsider, host)):
            source.send(ethernet(macs[to], macs[source]), ethernet(BROADCAST, macs[source]))
    cluster.run_for(0.5)
    return {
        host: {other for other in macs if any(frame[6:12] == macs[other] for frame in host.frames)}
        for host in macs
    }


def assert_isolated(outsider: RosterHost, informed: list[RosterHost], *, hears=False) -> None:
    """Assert that no frame passes, except to an outsider that still ``hears`` broadcasts."""
    senders = list_senders(informed, outsider)
    assert hears or senders[outsider] == set()
    for host in informed:
        assert outsider not in senders[host], host
        assert outsider.name not in host.peers | host.engine.routes().keys()
        assert outsider.name not in host.engine.tunnels.by_peer
        assert outsider.name not in {writer for (_, writer), _ in host.engine.gossip.replica}


# Eviction.


@pytest.mark.parametrize("path", ["direct", "relay", "punched", "tcp"])
@pytest.mark.parametrize("is_relay_informed", [True, False])
def test_no_frame_passes_although_the_evicted_host_keeps_its_keys(path, is_relay_informed) -> None:
    cluster = Cluster(delay_s=0.005)
    admin, relay, evicted = add_members(cluster, 3)
    evicted.ignores_evictions, relay.ignores_evictions = True, not is_relay_informed
    if path == "relay":
        cluster.cut(admin, evicted)
    elif path == "punched":
        cluster.put_behind(Nat("203.0.113.1"), admin)
        cluster.put_behind(Nat("203.0.113.2"), evicted)
    elif path == "tcp":
        for other in (admin, relay):
            cluster.cut(other, evicted, only=Transport.UDP)
    connect_star([admin, relay, evicted], hub=1)
    Conversation(admin, evicted).wait_for_path(path.replace("punched", "direct"), within_s=20.0)
    assert list_senders([admin], evicted) == {admin: {evicted}, evicted: {admin}}

    admin.evict(evicted)
    cluster.run_for(0.1)
    informed = [admin, relay] if is_relay_informed else [admin]
    admin.events.clear()
    for pause_s in (0.0, 3.0, 30.0):
        cluster.run_for(pause_s)
        assert_isolated(evicted, informed)
    assert [each for each in admin.events_of(SessionEstablished) if each.peer != relay.name] == []
    for host in (evicted, admin):
        host.restart()
        cluster.run_for(5.0)
        assert_isolated(evicted, informed)
    assert relay.name in admin.peers
    assert is_relay_informed or evicted.name in relay.peers


@pytest.mark.parametrize("is_neighbour_informed", [True, False])
def test_partial_mesh_forwards_nothing_of_an_evicted_host(is_neighbour_informed: bool) -> None:
    cluster = Cluster(delay_s=0.005, config={"degree": 3})
    hosts = *informed, neighbour, evicted = add_members(cluster, 6)
    evicted.ignores_evictions, neighbour.ignores_evictions = True, not is_neighbour_informed
    for one in range(len(hosts)):
        for other in range(one + 1, len(hosts)):
            if (one, other) in line(len(hosts)):
                hosts[other].connect(hosts[one])
            else:
                cluster.cut(hosts[one], hosts[other])
    wait_until_converged(hosts)
    cluster.run_for(5.0)
    assert all(host.engine.data_path.sessions.on_demand for host in hosts)
    assert list_senders(informed, evicted)[evicted] == set(informed)
    informed[0].evict(evicted)
    for pause_s in (0.1, 3.0, 30.0):
        cluster.run_for(pause_s)
        # An uninformed neighbour still forwards broadcasts to it, as sender keys do not rotate.
        assert_isolated(evicted, informed, hears=not is_neighbour_informed)
    assert list_senders(informed, neighbour)[neighbour] == set(informed)


def test_informed_host_relays_nothing_to_an_evicted_host() -> None:
    cluster = Cluster(delay_s=0.005)
    admin, near, far, evicted = hosts = add_members(cluster, 4)
    for host in (near, far, evicted):
        host.ignores_evictions = True
    for one, other in ((admin, evicted), (near, far), (far, evicted)):
        cluster.cut(one, other)
    for one, other in ((near, admin), (far, admin), (evicted, near)):
        one.connect(other)
    wait_until_converged(hosts)
    assert list_senders([far], evicted) == {far: {evicted}, evicted: {far}}
    assert get_path(far, evicted) == "relay"
    admin.evict(evicted)
    for pause_s in (0.1, 15.0):
        cluster.run_for(pause_s)
        assert list_senders([far], evicted)[evicted] == set()
    assert evicted.name not in far.peers


def test_evicted_host_reports_its_eviction_and_redials_slowly() -> None:
    admin, evicted = build_mesh(2)
    admin.evict(evicted)
    admin.cluster.run_for(0.1)
    assert evicted.troubles == ["evicted"]
    evicted.restart()
    evicted.sent_on_wire.clear()
    admin.cluster.run_for(600.0)
    assert evicted.troubles == ["evicted"]
    assert evicted.sent_on_wire.bytes < 30_000


@pytest.mark.parametrize("size_bytes", [0, 200_000])
def test_offline_host_is_informed_before_its_link_is_up(size_bytes: int) -> None:
    admin, offline, evicted = build_mesh(3)
    cluster, evicted.ignores_evictions = admin.cluster, True
    offline.stop()
    admin.publish(evict(admin.identity, evicted.name, size_bytes=size_bytes))
    cluster.cut(admin, offline)
    offline.start()
    cluster.run_until(lambda: evicted.name in offline.peers, within_s=30.0, every_s=0.1)
    cluster.impair(rate_bytes_per_s=100_000.0)
    cluster.mend()
    cluster.run_until(lambda: admin.name in offline.engine.links.by_peer, within_s=90.0)
    assert evicted.name in offline.roster.evicted
    assert_isolated(evicted, [admin, offline])


def test_eviction_that_the_owner_had_not_seen_is_undone() -> None:
    first, rogue, witness, victim = hosts = build_mesh(4, admins=2)
    cluster = first.cluster
    cluster.partition([first])
    rogue.evict(victim)
    first.evict(rogue)
    cluster.run_for(1.0)
    assert victim.troubles == ["evicted"]
    cluster.mend()
    wait_until_converged([host for host in hosts if host is not rogue])
    assert (first.troubles, witness.troubles) == ([], ["eviction-undone"])
    first.evict(victim)
    wait_until_converged([first, witness])
    assert witness.troubles == []


def test_host_with_a_spent_token_returns_when_its_eviction_is_undone() -> None:
    first, rogue, witness = build_mesh(3, admins=2)
    cluster = first.cluster
    first.crash()
    victim = wait_for_admission(join(witness, rogue.invite(uses=1)))
    admission = victim.roster.members[victim.name]
    rogue.evict(victim)
    cluster.run_for(1.0)
    assert victim.troubles == ["evicted"]
    # Only the victim still has its admission, which the owner's record keeps.
    kept = Eviction(frozenset({rogue.name}), keep=frozenset({admission.id}))
    witness.publish(sign(RECOVERY_KEY, kept))
    wait_until_converged([witness, victim])


def test_admins_that_evict_each_other_are_both_out() -> None:
    one, other, *members = build_mesh(4, admins=2)
    one.evict(other)
    other.evict(one)
    wait_until_converged(members)
    assert members[0].troubles == ["no-admin"]


# Admission.


def test_two_partitions_admit_hosts_that_link_by_their_credentials() -> None:
    one, other = admins = build_mesh(2, admins=2)
    cluster, token = one.cluster, one.invite()
    cluster.run_for(0.1)
    cluster.cut(one, other)
    cluster.run_for(30.0)
    newcomers = [join(admin, token, f"by-{admin.nickname}") for admin in admins]
    cluster.partition([one, newcomers[0]])
    for host in newcomers:
        wait_for_admission(host)
    for admin in admins:
        admin.crash()
    cluster.mend()
    newcomers[0].connect(newcomers[1])
    cluster.run_until(lambda: newcomers[1].name in newcomers[0].peers, within_s=5.0)
    end_faults(cluster)
    wait_until_converged(cluster.hosts)


def test_concurrent_duplicate_nicknames_select_no_host() -> None:
    one, other = admins = build_mesh(2, admins=2)
    cluster, twins = one.cluster, []
    cluster.cut(one, other)
    for admin, nickname in zip(admins, ("web", "WEB"), strict=True):
        twins.append(twin := join(admin, admin.invite(uses=1), nickname))
        cluster.partition([admin, twin])
    for twin in twins:
        wait_for_admission(twin)
    cluster.mend()
    wait_until_converged(cluster.hosts)
    for host in cluster.hosts:
        assert host.troubles == ["duplicate-nickname"]
        assert [host.engine.views.nicknames()[twin.name] for twin in twins] == ["", ""]
    third = join(one, one.invite(), "Web")
    one.evict(twins[1])
    cluster.run_for(2.0)
    assert third.gate.join_refusal is JoinRefusal.NICKNAME_TAKEN
    assert (other.troubles, other.engine.views.nicknames()[twins[0].name]) == ([], "web")


def test_one_of_twenty_hosts_gets_a_single_use_token_even_after_a_restart() -> None:
    hosts = build_mesh(3, admins=2)
    token = hosts[1].invite(uses=1)
    racers = [join(hosts[number % 3], token, f"racer{number}") for number in range(20)]
    hosts[1].cluster.run_for(3.0)
    [winner] = [racer for racer in racers if racer.peers]
    hosts[0].publish(evict(hosts[0].identity, winner.name))  # This leaves the invitation open.
    hosts[1].cluster.run_for(1.0)
    hosts[1].restart()
    late = join(hosts[1], token, "late")
    hosts[1].cluster.run_for(3.0)
    assert late.gate.join_refusal is JoinRefusal.USED_UP


def test_host_whose_admission_has_lapsed_reports_it_and_joins_with_a_new_token() -> None:
    one, other = build_mesh(2, admins=2)
    cluster, token = one.cluster, one.invite()
    evicted = wait_for_admission(join(one, token, "evicted"))
    wait_until_converged(cluster.hosts)
    cluster.partition([one])
    one.evict(evicted)
    late = join(other, token, "late")
    cluster.cut(late, one)
    wait_for_admission(late)
    cluster.mend()
    cluster.run_until(lambda: late.troubles == ["not-admitted"], within_s=60.0, every_s=0.25)
    late.token = one.invite()
    late.restart()
    wait_until_converged([one, other, late], within_s=15.0)


def test_evicted_host_reports_its_eviction_instead_of_the_refused_links() -> None:
    admin, evicted = build_mesh(2)
    admin.evict(evicted)
    admin.cluster.run_for(20.0)
    assert evicted.troubles == ["evicted"]
    assert find_troubles(evicted.engine.parts, Symptoms(), admin.cluster.now) == []


def test_large_roster_passes_a_slow_link_under_backpressure() -> None:
    admin, member = build_mesh(2)
    large = evict(RECOVERY_KEY, build_name(9999), size_bytes=300_000)
    admin.publish(large, *admit_absent(admin.identity, 500))
    admin.cluster.impair(rate_bytes_per_s=100_000.0)
    newcomer = join(admin, admin.invite())
    wait_until_converged([admin, member, newcomer], within_s=40.0)
    assert large.id in newcomer.roster.records
    assert admin.events_of(LinkLost) == []


# Migration.


@pytest.mark.parametrize("seed", seeds(1, first=0))
def test_migration_closes_only_the_links_of_hosts_that_are_left_out(seed: int) -> None:
    cluster = Cluster(seed=seed, delay_s=0.005, jitter_s=0.02, config={"key_life": KEY_LIFE})
    hosts = [add_host(cluster, f"host{number}", has_password=True) for number in range(6)]
    admin, *members, unadmitted, unprepared = form_mesh(hosts, within_s=20.0, settle_s=5.0)
    for host in hosts:
        host.events.clear()
    for host in cluster.rng.draw.sample(hosts[:-1], 5):
        host.gain_owner()
        cluster.run_for(cluster.rng.draw.choice([0.0, 0.01, 12.0]))
    cluster.run_for(0.2)
    admissions = [admit(admin.identity, host.name, host.nickname) for host in members]
    absent = admit_absent(admin.identity, 60)  # The lock is then several messages behind.
    admin.publish(promote(admin.name, admin.nickname), *absent, *admissions, LOCK)
    cluster.run_for(KEY_LIFE.reject_after_s + 1.0)
    assert have_converged([admin, *members]), "links and sessions rekey with the roster's PSK"
    for host in (admin, *members):
        assert {each.peer for each in host.events_of(LinkLost)} == {
            unadmitted.name,
            unprepared.name,
        }
        assert host.events_of(LinkEstablished) == []
    for outsider in (unadmitted, unprepared):
        assert_isolated(outsider, [admin, *members])


# Random histories.


class History:
    """The operators' commands in one random run, and what each evicting host had seen."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.hosts = build_mesh(5, admins=3, seed=seed, config={"degree": self.rng.choice([3, 32])})
        self.cluster = self.hosts[0].cluster
        self.tokens = [self.hosts[0].invite()]
        self.orders = []
        """Each eviction, with its target and the IDs of the records that its host had."""

    def run_command(self) -> None:
        rng, hosts = self.rng, self.cluster.hosts
        running = [host for host in hosts if host.up and host.name in host.roster.members]
        admins = [host for host in running if host.name in host.roster.admins]
        if not admins:
            return
        admin, verb = rng.choice(admins), rng.choice(["join"] * 3 + ["evict"] * 3 + ["promote"])
        others = [host for host in hosts if host.name in admin.roster.members and host is not admin]
        if verb == "join":
            if rng.random() < 0.4:
                self.tokens.append(admin.invite(uses=rng.choice([0, 1])))
            host = join(rng.choice(running), rng.choice(self.tokens[-2:]), f"new{len(hosts)}")
            host.connect(admin)
        elif others and verb == "promote":
            host = rng.choice(others)
            admin.publish(promote(host.name, host.nickname))
        elif len(others) > 2:
            target, seen = rng.choice(others), set(admin.roster.records)
            # It goes on as before, and so redeems tokens and evicts hosts if it is an admin.
            target.ignores_evictions |= rng.random() < 0.5
            self.orders.append((admin.evict(target), target, seen))

    def evaluate(self):
        """Return the roster that follows from the records that the honest hosts hold now."""
        honest = [host for host in self.cluster.hosts if not host.ignores_evictions]
        return build_roster(record for host in honest for record in host.roster.stored.values())

    def list_members(self) -> list[RosterHost]:
        members = self.evaluate().members
        return [host for host in self.cluster.hosts if host.name in members]

    def check_evictions(self) -> None:
        """Check each eviction against what its host had seen, without the keep lists."""
        roster = self.evaluate()
        honest = [host for host in self.cluster.hosts if not host.ignores_evictions]
        heard = {record for host in honest for record in host.saved}
        promoted = {record.body.host for record in heard if isinstance(record.body, Promotion)}
        for record, target, seen in self.orders:
            against = [
                record.id in known
                for other, signer, known in self.orders
                if signer.name == record.signer and other.signer == RECOVERY_KEY.name
                if other in heard
            ]
            is_undone = target.name in promoted or (against and not any(against))
            if record not in heard or (record.signer != RECOVERY_KEY.name and is_undone):
                continue
            assert target.name not in roster.members
            for each in roster.records.values():
                if isinstance(body := each.body, Admission) and each.id not in seen:
                    assert target.name not in (each.signer, body.issuer)
                    assert body.invitation not in record.body.invitations


@pytest.mark.parametrize("seed", seeds(3, first=0))
def test_random_history_converges_and_readmits_no_evicted_host(seed: int) -> None:
    history = History(seed)
    cluster, duration_s = history.cluster, 12.0
    faults = draw_faults(cluster.rng.stream("faults"), hosts=5, count=6, duration_s=duration_s)
    side = tuple(history.rng.sample(range(5), 2))
    faults.append(Fault(FaultKind.PARTITION, history.rng.uniform(0.0, 4.0), 8.0, side))
    schedule(cluster, (fault for fault in faults if fault.kind is not FaultKind.LOSE_DISK))
    for _ in range(8):
        cluster.clock.call_after(history.rng.uniform(0.0, duration_s), history.run_command)
    cluster.run_for(duration_s + 0.5)
    end_faults(cluster)

    def has_converged() -> bool:
        members = history.list_members()
        for host in members:
            if host.ignores_evictions:  # Its eviction was undone, or never left its partition.
                host.ignores_evictions = False
                return False
            # A host whose targets were all evicted needs another address from its operator.
            if host is not members[0] and members[0].address not in host.told:
                host.connect(members[0])
        return not members or have_converged(members)

    cluster.run_for(2.0)
    cluster.run_until(has_converged, within_s=180.0, every_s=1.0)
    history.check_evictions()
    members = history.list_members()
    for outsider in cluster.hosts:
        if outsider.name in history.evaluate().evicted:
            assert_isolated(outsider, members)
