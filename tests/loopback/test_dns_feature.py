"""The node's DNS feature with many names, and with a server that rebinds or fails to start."""

import asyncio
import json
import socket
import sys
from contextlib import asynccontextmanager
from functools import partial
from ipaddress import ip_address

import pytest

from meshnet import Names
from meshnet.features.dns import ADDED_NAMES, FEATURE, LISTEN, UPSTREAM, provide_dns_service
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.table import EndpointTable
from meshnet.http.messages import Request
from meshnet.http.routing import respond
from meshnet.settings.core import API
from meshnet.settings.setting import Settings
from support import polling
from support.line_counter import LineCounter
from support.local_mesh import local_mesh
from support.local_node import run_features
from support.matrix import deep_only
from support.names import free_port

ADDRESS, LOCAL = ip_address("192.168.1.5"), ip_address("127.0.0.1")


async def add_many(mesh, count):
    def put_all(_table, origin):
        table = EndpointTable()
        for name in (f"web-{number}" for number in range(count)):
            table.apply(table.put(origin, Entry(name, "added", b"", (ADDRESS,), (name,))))
        return table

    await mesh.channel(ADDED_NAMES.name, EndpointTable).update(put_all)


until = partial(polling.until, timeout_s=20)


@asynccontextmanager
async def listening(directory):
    """Run the DNS feature with one query pending. The server that it starts has no local API."""
    settings = {
        LISTEN.name: ((LOCAL, port := free_port()),),
        UPSTREAM.name: ((LOCAL, free_port()),),
        API.name: directory / "api.sock",
    }
    async with local_mesh() as mesh, run_features(mesh, [FEATURE], settings) as features:
        await until(lambda: features.report()["dns"]["listen"])
        with socket.socket(type=socket.SOCK_DGRAM) as udp:
            udp.sendto(b"?", (str(LOCAL), port))
        yield features


def test_server_start_failure_is_a_trouble_and_is_retried(tmp_path, monkeypatch):
    async def test():
        def troubles():
            return " ".join(row["text"] for row in features.report()["troubles"])

        monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
        async with listening(tmp_path) as features:
            await until(lambda: str(tmp_path / "python") in troubles())
            monkeypatch.undo()
            await until(lambda: features.report()["dns"]["pid"])
            assert str(tmp_path / "python") not in troubles()

    asyncio.run(test())


def test_report_is_available_while_the_server_rebinds(tmp_path):
    async def test():
        async with listening(tmp_path) as features:
            await until(lambda: features.report()["dns"]["pid"])
            features.settings = Settings({LISTEN.name: ((LOCAL, port := free_port()),)})
            moving = asyncio.create_task(features.shared(provide_dns_service).running.reconcile())
            while not moving.done():
                assert "dns" in features.report()
                await asyncio.sleep(0)
            assert features.report()["dns"]["listen"] == [f"{LOCAL}:{port}"]

    asyncio.run(test())


@pytest.mark.parametrize(
    ("nickname", "is_served"),
    [("localhost.localdomain", False), ("my laptop", False), ("web.example.com", True)],
)
def test_nickname_without_a_record_is_a_trouble(nickname, is_served):
    async def test():
        mesh = local_mesh(nickname=nickname)
        async with (
            mesh,
            run_features(mesh, [FEATURE], {LISTEN.name: ((LOCAL, free_port()),)}) as features,
        ):
            troubles = features.shared(provide_dns_service).running.troubles()
            assert ("dns-nickname-not-served" not in {each.id for each in troubles}) == is_served

    asyncio.run(test())


@pytest.mark.slow
def test_all_replicated_names_resolve_as_soon_as_names_is_entered():
    async def test():
        async with local_mesh() as writer:
            await add_many(writer, 3000)
            async with local_mesh(writer) as reader:
                await until(lambda: reader.has_channel(*ADDED_NAMES))
                async with Names(reader) as names:
                    assert len(names.names_of(ADDRESS)) == 3000

    asyncio.run(test())


@deep_only
def test_listing_many_names_does_not_block_the_loop():
    async def listed(routes):
        answer = await respond(routes, Request("GET", "/v1/dns", {}))
        return [part async for part in answer.parts]

    async def test():
        async with local_mesh() as mesh, run_features(mesh, [FEATURE]) as features:
            assert b"".join(await listed(features.routes)) == b"[]"
            await add_many(mesh, 10_000)
            listing, iteration_lines = asyncio.create_task(listed(features.routes)), []
            while not listing.done():
                with LineCounter() as lines:
                    await asyncio.sleep(0)
                iteration_lines.append(lines.count)
            body = b"".join(listing.result())
            names = [row["name"] for row in json.loads(body)]
            assert names == sorted(f"web-{number}" for number in range(10_000))
            assert max(iteration_lines) < sum(iteration_lines) / 15
            # The JSON encoder is written in C, so only the size of its output shows its work.
            assert max(map(len, listing.result())) < len(body) / 15

    asyncio.run(test())
