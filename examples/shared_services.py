"""One peer creates a service and leaves; another supplies a backend and drains it. Needs no root.

python examples/shared_services.py
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshnet import Addresses, Mesh, MeshConfig, Services
from meshnet.features.endpoints import Entry
from meshnet.features.endpoints.endpoints import Endpoints


@asynccontextmanager
async def start_peer(*peers: str) -> AsyncIterator[Services]:
    async with (
        Mesh(MeshConfig(listen="127.0.0.1:0", peers=list(peers))) as mesh,
        Addresses(mesh) as addresses,
        Endpoints(addresses) as endpoints,
        Services(endpoints) as services,
    ):
        yield services


async def main() -> None:
    async with asyncio.timeout(30), start_peer() as here:
        address = await here.endpoints.addresses.allocate("web-1")
        await here.endpoints.put(Entry("web-1", "container", addresses=(address,), names=("web",)))
        async with start_peer(here.mesh.address) as there:
            web = await there.create("web", ports=["80:8080"])
            print("web has the VIP", web.vips[0])
            async for _ in there.changes():
                if there.directory.has_eligible(web.id):
                    break
        print("web outlived its creator:", here.find("web").vips[0])

        await here.drain("web-1", force=True)  # It is the only backend.
        [backend] = here.list_backends("web")
        assert backend.state == "draining"
        print(backend.id, "is", backend.state)


if __name__ == "__main__":
    asyncio.run(main())
