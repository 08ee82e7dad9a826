"""No policy is absent for a moment, in whichever order a lock or an eviction and its adoption come.

The hosts have no links. Each test carries the signed fragments and records between them.
"""

import asyncio
import itertools
import random

import pytest
from loopback.test_locked_mesh import until, with_site

from meshnet import generate_recovery_key
from meshnet.aio import clock
from meshnet.aio.record_store import RecordStore
from meshnet.aio.service_records import ServiceRecords
from meshnet.core.gossip.state.codec import pack_delta
from meshnet.core.gossip.state.merkle import EMPTY
from meshnet.crdt.record_map import RecordMap
from meshnet.ids import COMMANDED_SERVICES, POLICIES, SERVICES, PeerName
from meshnet.testing import MemoryState
from meshnet.wire.messages import MessageType
from meshnet.wire.roster import Admission, Eviction, Lock, Promotion, sign_record
from meshnet.wire.tokens import parse_recovery_key
from support.matrix import sample, seeds

KEY = generate_recovery_key()
OWNER = parse_recovery_key(KEY.secret)
RELAY = PeerName(b"\1" * 16)
CHANNELS = COMMANDED_SERVICES, POLICIES, SERVICES
# The writer puts the policy if its letter is in upper case, and otherwise removes it.
HISTORIES = ["AC", "Ca", "BA", "AB", *map("".join, itertools.product("ABCabc", repeat=3))]


def sign(body, signer=OWNER):
    return sign_record(signer, OWNER.public_key, body)


def get_fragment(mesh, channel=POLICIES):
    return channel, mesh._engine.gossip.replica.get(channel, mesh.name)


def list_fragments(mesh):
    return [(key[0], each) for key, each in mesh._engine.gossip.replica if key[0] in CHANNELS]


def list_writers(mesh, channel=POLICIES):
    return set(mesh._engine.gossip.replica.channel(channel))


async def deliver(mesh, *items):
    """Pass a mesh fragments and lists of records as a neighbour would, and let it merge them."""
    gossip = mesh._engine.gossip
    for item in items:
        if isinstance(item, list):
            await mesh._members.publish(item)
        elif item[1] is not None:
            gossip.neighbour_up(RELAY)
            gossip.receive(RELAY, MessageType.DELTA, pack_delta(*item, EMPTY), clock.now())
            gossip.neighbour_down(RELAY)
            mesh._engine.handle_timer(clock.now())
            mesh._drain()
        for channel in list(mesh._running.channels.values()):
            await channel.wait_consistent()


async def write(mesh, value, channel=POLICIES, name="db"):
    async with RecordStore(mesh, channel) as store:
        await store.write(*(({name: value}, ()) if value else ({}, [name])))
    return get_fragment(mesh, channel)


async def read(mesh, channel=POLICIES):
    async with RecordStore(mesh, channel) as store:
        return dict(store.records)


async def start(site, state=None, **settings):
    return await site.start("host", owner=KEY.owner, state=state, **settings)


async def start_locked(site):
    """Return the admins A, B and C and the member M, and all that a further host needs."""
    hosts = {letter: await start(site, MemoryState()) for letter in "ABCM"}
    b = hosts["B"]
    admission = sign(Admission(hosts["M"].name, "m", b"", b.name), b._engine.config.identity)
    records = [*(sign(Promotion(hosts[each].name)) for each in "ABC"), admission, sign(Lock())]
    await deliver(b, records)
    await b._members.adopter.adopt()
    base = [records, *list_fragments(b)]
    for letter in "ACM":
        await deliver(hosts[letter], *base)
    return hosts, base


async def evict(admin, host):
    await admin.evict(host.name, recovery_key=KEY.secret, force=True)
    records = admin._members.gate.roster.records.values()
    return [each for each in records if isinstance(each.body, Eviction)]


async def restart(site, mesh, **settings):
    await mesh.stop()
    return await start(site, mesh.state.next_life(), **settings)


@pytest.mark.slow
@pytest.mark.parametrize("history", sample(HISTORIES, 3))
@with_site
async def test_a_stale_host_shows_only_intended_values_of_an_evicted_admins_policy(site, history):
    hosts, base = await start_locked(site)
    versions, values = [], [None]
    for number, letter in enumerate(history):
        values.append(b"v%d" % number if letter.isupper() else None)
        versions.append(await write(hosts[letter.upper()], values[-1]))
        for mesh in hosts.values():
            await deliver(mesh, versions[-1])
    eviction = await evict(hosts["B"], hosts["A"])
    adoption, backdated = get_fragment(hosts["B"]), await write(hosts["A"], b"evil")
    hosts["M"]._members.gate.roster.admins.add(hosts["M"].name)  # It ignores the rules.
    forged = await write(hosts["M"], b"evil")
    rng = random.Random(history)
    for known in range(len(versions) + 1):
        # The first order leaves the frozen fragment and the adoption as the only sources.
        first = [eviction, backdated, forged, adoption, *versions[known:]]
        for order in first, *(rng.sample(first, len(first)) for _ in sample(range(3), 1)):
            is_misled = order.index(backdated) < order.index(eviction)
            intended = values[known:] + [b"evil"] * is_misled
            mesh, restart_at = await start(site, MemoryState()), rng.randrange(len(order))
            await deliver(mesh, *base, *versions[:known])
            for items in order[:restart_at], order[restart_at:]:
                mesh, seen = await restart(site, mesh), []
                async with RecordStore(
                    mesh, POLICIES, lambda c, s=seen: s.append(c["db"])
                ) as store:
                    seen.append(store.get("db"))
                    await deliver(mesh, *items)
                assert set(seen) <= set(intended), (known, [first.index(each) for each in order])
            assert (await read(mesh)).get("db") == values[-1]
            assert list_writers(mesh).isdisjoint([hosts["A"].name, hosts["M"].name])
            await mesh.stop()


@pytest.mark.parametrize("seed", seeds(3, first=0))
@with_site
async def test_a_lock_never_hides_a_members_policy_or_service(site, seed):
    admin, member, mesh = [await start(site, MemoryState(), psk=b"\7" * 32) for _ in range(3)]
    service = {"//web": b'{"ports":[["tcp",80,80]]}', "//web@10.32.0.9": b""}
    async with RecordStore(member, SERVICES) as store:
        await store.write(service)
    before = [await write(member, b"v1"), get_fragment(member, SERVICES)]
    for each in admin, mesh:
        await deliver(each, *before)
    await admin.lock(KEY.secret, force=True)
    admission = sign(Admission(member.name, "m", b"", admin.name), admin._engine.config.identity)
    records = [*admin._members.gate.roster.records.values(), admission]
    late = [await write(member, b"evil"), await write(member, b'{"ports":[]}', SERVICES, "//web")]
    order = [records, *(get_fragment(admin, each) for each in CHANNELS)]
    random.Random(seed).shuffle(order)
    for item in order:
        seen = []
        async with ServiceRecords(mesh, seen.append) as store, RecordStore(mesh, POLICIES) as rules:
            await deliver(mesh, item)
            await deliver(mesh, *late if mesh.is_locked else ())
            await store.wait_merged()
            assert rules.records == {"db": b"v1"}
        assert seen[0] == service
        assert all(changes.items() <= service.items() for changes in seen)
        mesh = await restart(site, mesh, psk=b"\7" * 32)
    assert list_writers(mesh) == {admin.name}


@pytest.mark.parametrize("history", ["A", "BA", "CA", "AB"])
@with_site
async def test_an_offline_admins_edit_wins_over_the_adoption(site, history):
    hosts, _ = await start_locked(site)
    # A later start has greater counters.
    hosts["B"] = b = await restart(site, hosts["B"])
    for letter in history:
        version = await write(hosts[letter], letter.encode())
        for mesh in hosts.values():
            await deliver(mesh, version)
    offline = await write(hosts["C"], b"offline")
    eviction = await evict(b, hosts["A"])
    await deliver(hosts["C"], eviction, get_fragment(b))
    await deliver(b, offline)
    assert await read(b) == await read(hosts["C"]) == {"db": b"offline"}


@with_site
async def test_only_the_admin_that_crashed_after_its_eviction_resumes_the_adoption(
    site, monkeypatch
):
    hosts, _ = await start_locked(site)
    a, b, c = (hosts[each] for each in "ABC")
    await deliver(b, await write(a, b"v1"))
    with monkeypatch.context() as patch:
        patch.setattr(b._members.adopter, "adopt", lambda **_: asyncio.sleep(0))
        eviction = await evict(b, a)
        await deliver(c, eviction, get_fragment(b))
        b = await restart(site, b)
    await c._members.adopter.adopt()
    assert get_fragment(c)[1] is None, "C lacks the policy, which its adoption would delete"
    await until(lambda: a.name not in list_writers(b) | list_writers(b, SERVICES))
    assert await read(b) == {"db": b"v1"}


@with_site
async def test_a_promoted_host_adopts_for_admins_that_evicted_each_other(site):
    hosts, _ = await start_locked(site)
    a, b, c, member = hosts.values()
    versions = [await write(a, b"a", name="a"), await write(b, b"b", name="b")]
    await deliver(member, *versions, await evict(a, b), await evict(b, a), await evict(b, c))
    await deliver(member, *list_fragments(a), *list_fragments(b))
    assert list_writers(member) == {a.name, b.name}
    assert [each.id for each in member._members.adopter.find_troubles()] == ["adoption-pending"]
    await member.promote("m", KEY.secret)
    assert list_writers(member) == {member.name}
    assert await read(member) == {"a": b"a", "b": b"b"}
    assert not list(member._members.adopter.find_troubles())


@with_site
async def test_a_deletion_reaches_the_journal_only_after_its_adoption(site):
    hosts, base = await start_locked(site)
    a, b, mesh = hosts["A"], hosts["B"], await start(site, MemoryState())
    await deliver(b, first := await write(a, b"v1"))
    await deliver(mesh, *base, first)
    await mesh.channel(POLICIES.name, RecordMap).wait_persisted()
    await deliver(b, second := await write(a, b"v2"))
    await deliver(mesh, second, await evict(b, a), get_fragment(b))
    await mesh.stop()
    records = mesh.state.next_life().journal.records()
    for count in range(len(records) - 2, len(records) + 1):
        state = MemoryState(mesh.state.identity_seed)
        state.journal.append(records[:count])
        assert await read(await start(site, state))
