"""The commands of a locked mesh under concurrency, disk faults, slow members and isolation."""

import asyncio
import threading

import attrs
import pytest
from loopback.test_locked_mesh import PSK, get_code, get_roles, get_troubles, until, with_site

from meshnet import generate_recovery_key
from meshnet.aio.members import service
from meshnet.errors import StateError
from meshnet.testing import MemoryState
from support.matrix import deep_only


@with_site
async def test_only_one_of_two_concurrent_locks_succeeds(site):
    mesh = await site.start("admin", state=MemoryState())
    first, second = await asyncio.gather(mesh.lock(), get_code(mesh.lock()))
    assert (first["owner"], second) == (mesh.members()["owner"], "already_locked")
    await site.join("member", mesh)


@with_site
async def test_concurrent_reloads_load_one_roster(site):
    mesh, key = await site.start("admin", psk=PSK, state=MemoryState()), generate_recovery_key()
    config = attrs.evolve(mesh.config, owner=key.owner)
    assert await asyncio.gather(mesh.reload(config), mesh.reload(config)) == [[], []]
    await mesh.lock(key.secret)
    await site.join("member", mesh)


@pytest.mark.parametrize("role", ["member", pytest.param("admin", marks=deep_only)])
@with_site
async def test_an_eviction_takes_effect_on_a_full_disk(site, monkeypatch, role):
    monkeypatch.setattr(service, "RETRY_S", 0.01)
    state = MemoryState()
    admin = await site.start_admin(state=state)
    member, thief = await site.join("member", admin), await site.join("thief", admin)
    key = site.recovery_key if role == "admin" else None
    if key:
        await admin.promote("thief", key)
    state.journal.disk_full = state.journal_of("roster").disk_full = True
    report = await admin.evict("thief", recovery_key=key)
    assert [row["nickname"] for row in report["unconfirmed"]] == ["admin"]
    for mesh in (admin, member):
        assert mesh.get_role(thief.name) == "evicted"
        assert thief.name not in mesh.connected_peers()
    state.journal.disk_full = state.journal_of("roster").disk_full = False
    await until(lambda: not admin._members._journal.error)
    await admin.stop()
    admin = await site.start("admin", state=state.next_life())
    assert admin.get_role(thief.name) == "evicted"


@with_site
async def test_the_disk_trouble_of_a_refused_record_ends_without_another_record(site, monkeypatch):
    monkeypatch.setattr(service, "RETRY_S", 0.01)
    state = MemoryState()
    admin = await site.start_admin(state=state)
    state.journal_of("roster").disk_full = True
    with pytest.raises(StateError):
        await admin.invite()
    assert admin._members._journal.error
    state.journal_of("roster").disk_full = False
    await until(lambda: not admin._members._journal.error and "disk" not in get_troubles(admin))
    assert not admin.members()["invitations"]


@with_site
async def test_a_redemption_that_times_out_on_a_slow_disk_consumes_its_use(site, monkeypatch):
    """The admission reaches the disk, and so would count after a restart."""
    state, is_unblocked = MemoryState(), threading.Event()
    admin = await site.start_admin(state=state)
    member = await site.join("member", admin)
    token = await admin.invite()
    await until(lambda: member.members()["invitations"])
    journal = state.journal_of("roster")
    append = journal.append
    monkeypatch.setattr(journal, "append", lambda each: is_unblocked.wait(60) and append(each))
    site._stack.callback(is_unblocked.set)
    with monkeypatch.context() as patch:
        patch.setattr(service, "RPC_TIMEOUT_S", 0.2)
        one = await site.start("one", member, token=token)
        await until(lambda: any(task.cancelling() for task in admin._router.rpc._tasks.values()))
        await one.stop()
    is_unblocked.set()
    await until(lambda: not admin._router.rpc._tasks)
    assert get_roles(admin).keys() == {"admin", "member", "one"}
    assert await site.expect_refusal("two", admin, token) == "USED_UP"


@with_site
async def test_a_member_cannot_withhold_the_report_of_an_eviction(site, monkeypatch):
    admin = await site.start_admin()
    member, _ = await site.join("member", admin), await site.join("thief", admin)

    async def trickle(_request):
        while True:
            yield b"."
            await asyncio.sleep(0.02)

    member._router.rpc._handlers[service.TOPIC] = trickle
    monkeypatch.setattr(service, "RPC_TIMEOUT_S", 0.2)
    report = await asyncio.wait_for(admin.evict("thief"), 30)
    assert "member" in [row["nickname"] for row in report["unconfirmed"]]


@with_site
async def test_an_isolated_admin_does_not_evict_all_members_as_gone(site):
    admin = await site.start_admin()
    member = await site.join("member", admin)
    name = member.name
    await member.stop()
    await until(lambda: not admin.is_alive(name))
    admin.remove_peer(name)  # The peer lease does the same during a long partition.
    assert await get_code(admin.evict(gone=True)) == "not_synced"
    assert len((await admin.evict(gone=True, force=True))["evicted"]) == 1
