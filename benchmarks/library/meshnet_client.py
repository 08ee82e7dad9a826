"""meshnet's asyncio and blocking APIs. The peers share a key, so they encrypt all traffic."""

import asyncio
import contextlib
import tempfile

import meshnet
from library.client import PAYLOAD, TIMEOUT_S, Client, build_key, build_value, respond


def build_config(address):
    peers = [address] if address else []
    return meshnet.MeshConfig(listen="127.0.0.1:0", peers=peers, psk=b"k" * 32)


class Meshnet(Client):
    async def warm_up(self):
        with tempfile.TemporaryDirectory() as directory:
            await self.connect(None, directory)
            await self.open_map()
            await self.close()

    async def connect(self, address, directory=None):
        self.state = meshnet.FileState(directory) if directory else None
        self.mesh = await meshnet.Mesh(build_config(address), state=self.state).start()
        return self.mesh.address

    async def close(self):
        await self.mesh.stop()
        self.state.close()

    async def open_map(self):
        self.map = await self.mesh.map("bench", meshnet.JSON, timeout_s=TIMEOUT_S)

    async def load(self):
        """Do nothing, because `open_map` has fetched the contents."""

    async def put(self, key, value):
        await self.map.put(key, value)

    async def put_all(self, items):
        await self.map.put_all(items)

    async def wait_range(self, start, stop, keys):
        """Wait until this replica has all of the last values that `put_range` has written."""
        for number in reversed(range(max(start, stop - keys), stop)):
            key, value = build_key(number, keys), build_value(number)
            await self.wait_until(lambda key=key, value=value: self.map.get(key) == value)

    async def get(self, key):
        return self.map[key]

    async def list_items(self):
        return self.map.items()

    async def count(self):
        return len(self.map)

    async def watch(self, key):
        async for change in self.map.watch(key):
            yield change.value

    async def serve(self):
        self.stack = contextlib.AsyncExitStack()
        handler = self.mesh.answer("rpc", lambda request: respond(request.payload))
        await self.stack.enter_async_context(handler)
        messages = await self.stack.enter_async_context(self.mesh.read("news"))

        async def read():
            async for _ in messages:
                self.received += 1

        self.reader = asyncio.create_task(read())
        await self.mesh.set_tags(role="receiver")

    async def find_receivers(self, count):
        await self.wait_until(lambda: len(self.mesh.peers(role="receiver")) == count)
        await self.mesh.wait_connected(count, timeout_s=TIMEOUT_S)
        self.peer = self.mesh.peers(role="receiver")[0].name

    async def ask(self, request):
        return await self.mesh.ask(self.peer, "rpc", request)

    async def send(self):
        await self.mesh.send(self.peer, "news", PAYLOAD)

    async def publish(self):
        await self.mesh.publish("news", PAYLOAD, role="receiver")


class BlockingMeshnet(Meshnet):
    is_blocking = True

    async def connect(self, address, _directory=None):
        from meshnet.sync import Mesh

        self.mesh = Mesh(build_config(address))
        return self.mesh.address

    async def open_map(self):
        self.map = self.mesh.map("bench", meshnet.JSON, timeout_s=TIMEOUT_S)

    async def put(self, key, value):
        self.map[key] = value

    async def put_all(self, items):
        self.map.put_all(items)

    async def serve(self):
        self.stack = contextlib.ExitStack()
        self.stack.enter_context(self.mesh.answer("rpc", lambda request: respond(request.payload)))
        self.mesh.set_tags(role="receiver")

    async def find_receivers(self, count):
        await self.wait_until(lambda: len(self.mesh.peers(role="receiver")) == count)
        self.mesh.wait_connected(count, timeout_s=TIMEOUT_S)
        self.peer = self.mesh.peers(role="receiver")[0].name

    async def ask(self, request):
        return self.mesh.ask(self.peer, "rpc", request)
