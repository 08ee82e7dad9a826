"""Nodes without a device that run services, policy and DNS in this process."""

import asyncio
import json
from contextlib import AsyncExitStack
from ipaddress import ip_address

from click.testing import CliRunner

import meshnet.__main__  # noqa: F401  (registers the features' commands)
from meshnet.cli.commands import cli
from meshnet.errors import ApiError
from meshnet.features import attach, diagnose, dns, endpoints, ipam, policy, routes, services
from meshnet.features.endpoints import Entry
from meshnet.ids import ENFORCES_POLICY, EXTENDED_CHECKS, SUPPORTS_SERVICES
from meshnet.settings.core import STATE_DIR
from support.local_mesh import local_mesh
from support.local_node import run_local_node

FEATURES = [
    each.FEATURE for each in (ipam, endpoints, dns, policy, services, routes, attach, diagnose)
]


class Site:
    """The nodes h1, on which the commands run, and h2."""

    def __init__(self, directory, stack):
        self.directory, self.stack, self.nodes, self.containers = directory, stack, {}, 0

    async def start_mesh(self, nickname, capabilities):
        peers = [node.mesh for node in self.nodes.values()]
        mesh = local_mesh(*peers, nickname=nickname, capabilities=capabilities)
        return await self.stack.enter_async_context(mesh)

    async def start_node(self, name):
        mesh = await self.start_mesh(name, ENFORCES_POLICY | SUPPORTS_SERVICES | EXTENDED_CHECKS)
        api, settings = self.directory / f"{name}.sock", {STATE_DIR.name: self.directory / name}
        node = run_local_node(mesh, api, FEATURES, settings)
        self.nodes[name] = await self.stack.enter_async_context(node)

    def build_entry(self, *names, labels=(), kind="process", **fields):
        self.containers += 1
        addresses = (ip_address(f"10.200.0.{self.containers}"),)
        labels = tuple(dict(labels).items())
        return Entry(names[0], kind, b"", addresses, names, labels, **fields)

    async def add(self, host, *names, **fields):
        """Publish a container on ``host``, and wait until h1 knows it."""
        # An idle node would list endpoints only after the range has been initialised.
        await self.nodes["h1"].shared(endpoints.endpoints_of).start()
        registry = await self.nodes[host].shared(endpoints.endpoints_of).start()
        await registry.put(self.build_entry(*names, **fields))
        await self.wait_for("ps", until=lambda rows: names[0] in {row["id"] for row in rows})

    async def run(self, command, *arguments):
        api = ["--api", str(self.directory / "h1.sock")]
        line = [*command.split(), *arguments, *api]
        return await asyncio.to_thread(CliRunner().invoke, cli, line)

    async def read(self, command, *arguments):
        result = await self.run(command, *arguments, "--json")
        assert result.exit_code == 0, (result.exception, result.output)
        return json.loads(result.stdout)

    async def refuse(self, command, *arguments):
        """Return the error with which the node refuses a command."""
        error = (await self.run(command, *arguments)).exception
        assert isinstance(error, ApiError), error
        assert str(error).isprintable()
        return error

    async def wait_for(self, command, until):
        while not until(report := await self.read(command)):
            await asyncio.sleep(0.02)
        return report

    async def wait_ready(self, name, count):
        def has_count(rows):
            return any((row["qualified_name"], row["ready"]) == (name, count) for row in rows)

        await self.wait_for("service ls", has_count)
        return await self.read("service show", name)


def run_with_site(directory, test):
    """Run the coroutine function ``test`` with a converged `Site`."""

    async def run():
        async with asyncio.timeout(60), AsyncExitStack() as stack:
            site = Site(directory, stack)
            await site.start_node("h1")
            await site.start_node("h2")
            for node in site.nodes.values():
                await node.mesh.wait_connected()
                await node.mesh.wait_synced()
            await test(site)

    asyncio.run(run())
