"""The commands of a locked mesh under concurrency, disk faults, slow members and isolation."""

import asyncio

import attrs
from loopback.test_locked_mesh import PSK, get_code, with_site

from meshnet import generate_recovery_key
from meshnet.testing import MemoryState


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
