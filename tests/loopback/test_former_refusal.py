"""A real node of release 0.4 is refused, and `meshnet status` says why on both nodes."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack
from functools import partial

import pytest

from meshnet import Addresses, Mesh, MeshConfig
from support import node_process, polling
from support.configured_node import TIMEOUT_S, ConfiguredNode
from support.former_release import FIFTH_RELEASE, LAST_RELEASE, environment_of_release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PASSWORD = "correct horse"

until = partial(polling.until, timeout_s=TIMEOUT_S)


@pytest.fixture
def start_node(tmp_path_factory):
    async def start(nickname, environment, *others):
        node = stack.enter_context(ConfiguredNode(tmp_path_factory.mktemp("n")))
        peers = [other.client.report()["listen"] for other in others]
        node.configure(nickname=nickname, password=PASSWORD, peers=peers)
        await node.start(environment)
        return node

    with ExitStack() as stack:
        yield start


def list_troubles(report):
    return [trouble["id"] for trouble in report["troubles"]]


def read_status(node, environment):
    command = [sys.executable, "-m", "meshnet", "status", "--api", node.client.path]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return " ".join(done.stdout.split())


def test_node_of_0_4_is_refused_until_its_upgrade(start_node):
    current, former = node_process.environment(), environment_of_release(FIFTH_RELEASE)

    async def run():
        new = await start_node("new", current)
        old = await start_node("old", former, new)
        await old.wait_for(lambda report: "link-refused" in list_troubles(report))
        assert "upgrade the older end" in read_status(old, former)
        assert list_troubles(new.client.report()) == ["peer-too-old"]
        status = read_status(new, current)
        assert all(each in status for each in ("old runs release 0.4", "to 0.5")), status
        assert new.log.count("link established") <= 2, "only the first dials yield a link"
        assert new.client.call("POST", "/v1/ipam/allocate", {"id": "job"}, timeout_s=TIMEOUT_S)

        old.stop()
        await old.start(environment_of_release(LAST_RELEASE))
        await new.wait_for(lambda report: not list_troubles(report))
        await old.wait_for(
            lambda report: [row["state"] for row in report["connections"]] == ["established"]
        )
        assert "Traceback" not in new.log

    asyncio.run(run())


def test_founder_of_0_4_behind_a_host_of_0_5_blocks_no_newcomer(start_node):
    async def run():
        old = await start_node("old", environment_of_release(FIFTH_RELEASE))
        old.client.call("POST", "/v1/ipam/allocate", {"id": "job"})
        relay = await start_node("relay", environment_of_release(LAST_RELEASE), old)
        relay.client.call("POST", "/v1/ipam/allocate", {"id": "job"}, timeout_s=TIMEOUT_S)
        peers = [relay.client.report()["listen"]]
        config = MeshConfig(listen=node_process.LOCAL, password=PASSWORD, peers=peers)
        async with Mesh(config) as mesh, Addresses(mesh) as addresses:
            await until(lambda: "peer-too-old" in list_troubles(mesh.report()))
            assert await addresses.allocate("web", timeout_s=TIMEOUT_S)
            await (await mesh.map("tasks", timeout_s=TIMEOUT_S)).put("key", b"value")
            await mesh.wait_replicated(timeout_s=TIMEOUT_S)
            assert [mesh.nicknames()[peer] for peer in mesh.connected_peers()] == ["relay"]

    asyncio.run(run())
