"""Two peers allocate unique addresses from one range, without root or a central server.

python examples/shared_addresses.py
"""

import asyncio
from ipaddress import ip_interface

from meshnet import Addresses, Mesh, MeshConfig
from meshnet.errors import MeshError


async def main() -> None:
    async with (
        Mesh(MeshConfig(listen="127.0.0.1:0")) as one,
        Addresses(one, "10.32.0.0/24") as here,
        Mesh(MeshConfig(listen="127.0.0.1:0", peers=[one.address])) as other,
        Addresses(other, "10.32.0.0/24") as there,
    ):
        web = await here.allocate("web")
        # `meshnet.tap.add_address` needs the address with the prefix length of its range.
        print("web has", ip_interface((web, here.range.prefixlen)))
        print("db has", await there.allocate("db"))
        try:
            await there.claim("new web", web)
        except MeshError as error:
            print(error)
        await here.release("web")
        await there.claim("new web", web)
        print("new web has", *there.lookup("new web"))


if __name__ == "__main__":
    asyncio.run(main())
