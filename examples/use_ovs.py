"""The Open vSwitch layer: one call opens the fast path, and the OVSDB client inspects the switch.

Needs root and a running Open vSwitch. overlay_host.py sends traffic through a fast path.
"""

import asyncio
import os
import sys
from contextlib import closing

from meshnet import Mesh, MeshConfig, PeerName, ovs
from meshnet.errors import MeshError
from meshnet.tap import Tap, open_bridge


def list_bridges() -> set[str]:
    """Return the names of the bridges in Open vSwitch's database (RFC 7047, section 5.2.2)."""
    select = {"op": "select", "table": "Bridge", "where": [], "columns": ["name"]}
    [result] = ovs.transact(ovs.get_database_path(ovs.get_default_rundir()), select)
    return {row["name"] for row in result["rows"]}


async def main() -> None:
    before = list_bridges()
    config = MeshConfig(listen="127.0.0.1:0")
    peer = PeerName(os.urandom(16))
    with closing(Tap("example0", peer, config.mtu)) as tap, open_bridge("examplebr0", tap, peer):
        async with Mesh(config, tap) as mesh:
            path = await ovs.open_fast_path(mesh, driver="ovs")
            datapath = "kernel" if path.in_kernel else "user-space"
            print(f"the {datapath} datapath receives VXLAN on UDP port {path.port}")
            print("Open vSwitch has a new bridge:", *list_bridges() - before)
    if list_bridges() != before:
        sys.exit("the bridge outlived the mesh")
    print("the mesh removed the bridge when it stopped")


try:
    asyncio.run(main())
except MeshError as error:  # usually a lack of privileges, or no running switch
    sys.exit(str(error))
