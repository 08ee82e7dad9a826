"""A web service and its client, each a host on the overlay. Needs aiohttp, but not root.

The service starts a mesh of its own here. To join an existing mesh instead, give both the `peers`
and the secret of that mesh; its containers can then fetch http://hello too.
"""

import asyncio
import secrets
import socket
import sys

import aiohttp
from aiohttp import web

import meshnet
from meshnet.errors import MeshError


async def greet(request: web.Request) -> web.Response:
    return web.Response(text=f"hello, {request.remote}")


async def fetch(config: meshnet.MeshConfig) -> None:
    async with meshnet.join(config) as net:
        # aiohttp would ask the host's resolver, which does not know the mesh's names.
        [address] = await net.resolve("hello", socket.AF_INET)
        connector = aiohttp.TCPConnector(socket_factory=lambda info: net.socket(*info[:3]))
        async with aiohttp.ClientSession(connector=connector, raise_for_status=True) as session:
            text = await (await session.get(f"http://{address}/")).text()
        print(f"{net.name} at {net.addresses[0]} received {text!r}")
        if not text.endswith(str(net.addresses[0])):
            sys.exit("the service did not see the client's overlay address")


async def main() -> None:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        underlay = f"127.0.0.1:{unused.getsockname()[1]}"
    key = secrets.token_bytes(32)
    app = web.Application()
    app.router.add_get("/", greet)
    async with meshnet.join(meshnet.MeshConfig(nickname="hello", listen=underlay, psk=key)) as net:
        runner = web.AppRunner(app)
        await runner.setup()
        try:
            await web.SockSite(runner, net.listen(80)).start()
            print(f"{net.name} serves port 80 at {net.addresses[0]}")
            await fetch(meshnet.MeshConfig(nickname="client", peers=[underlay], psk=key))
        finally:
            await runner.cleanup()


if __name__ == "__main__":
    try:
        asyncio.run(main())
    except MeshError as error:
        sys.exit(str(error))
