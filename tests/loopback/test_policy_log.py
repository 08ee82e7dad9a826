"""Each node logs the changes of the policies, with the peer that has made them."""

import asyncio
import logging
from contextlib import AsyncExitStack

from meshnet.aio.log_fields import get_constant_message
from meshnet.aio.record_store import RecordStore
from meshnet.features import policy
from meshnet.ids import POLICIES
from support.kubernetes_hosts import wait_until
from support.local_mesh import local_mesh
from support.local_node import run_features


def list_lines(caplog):
    return [
        (get_constant_message(each), each.text, getattr(each, "nickname", None))
        for each in caplog.records
        if each.module == "change_log"
    ]


def test_each_change_is_logged_once_with_its_writer(caplog):
    async def test():
        async with AsyncExitStack() as stack:
            meshes, stores = [], {}
            for name in ("member", "a", "b"):
                mesh = await stack.enter_async_context(local_mesh(*meshes, nickname=name))
                meshes.append(mesh)
                stores[name] = await stack.enter_async_context(RecordStore(mesh, POLICIES))
            await wait_until(lambda: len(meshes[0].nicknames()) == 3)

            async def change(writer, put, remove, *expected):
                caplog.clear()
                await stores[writer].write(put, remove)
                await wait_until(lambda: len({each.digest for each in stores.values()}) == 1)
                await wait_until(lambda: len(list_lines(caplog)) >= len(expected))
                assert list_lines(caplog) == [(f"policy {v}", k, writer) for v, k in expected]

            async with run_features(meshes[0], [policy.FEATURE]):
                await change("a", {"db": b"1", "web": b"1"}, (), ("added", "db"), ("added", "web"))
                await change("b", {"db": b"2", "web": b"1"}, (), ("changed", "db"))
                await change("member", {}, ["db"], ("removed", "db"))
                await change("a", {"db": b"3"}, (), ("added", "db"))
                await change("b", {}, ["db"], ("removed", "db"))
                await change("a", {"/guards": b"{}"}, (), ("added", "guards"))
            caplog.clear()
            async with run_features(meshes[0], [policy.FEATURE]):
                await wait_until(lambda: list_lines(caplog))
                assert list_lines(caplog) == [("policies loaded", "guards web", None)]

    caplog.set_level(logging.INFO, "meshnet")
    asyncio.run(asyncio.wait_for(test(), 60))
