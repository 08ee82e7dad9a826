"""One peer applies a network policy, which another keeps after the first stops. Needs no root.

python examples/shared_policies.py
"""

import asyncio

from meshnet import Mesh, MeshConfig, Policies
from meshnet.errors import PolicyError

POLICY = """
[db]
select = "service=db"
accept = [{ from = "service=api", ports = [5432] }]
"""


async def main() -> None:
    async with Mesh(MeshConfig(listen="127.0.0.1:0")) as one, Policies(one) as here:
        config = MeshConfig(listen="127.0.0.1:0", peers=[one.address])
        async with Mesh(config) as other, Policies(other) as there:
            # If the mesh had nodes, this would wait until they enforce the policy.
            report = await there.apply(POLICY)
            print(*report["warnings"], sep="\n")
            try:
                await there.apply(POLICY.replace("5432", "54321000"))
            except PolicyError as error:
                print("refused:", error)
            assert (await there.show())["policies"]
            async with asyncio.timeout(10):
                while not (await here.show())["policies"]:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
        print((await here.show("db"))["toml"])
        print("the policy outlived its author")


if __name__ == "__main__":
    asyncio.run(main())
