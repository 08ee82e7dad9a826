"""Compose a TAP device, a mesh and the fast path: this host joins the overlay until Ctrl-C.

Needs root, and the mesh's password in the environment variable MESHNET_PASSWORD.
"""

import argparse
import asyncio
import os
import sys
from contextlib import closing, suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_interface

from meshnet import Mesh, MeshConfig, PeerName, ovs
from meshnet.errors import FastPathError, MeshError
from meshnet.events import PeerReachable
from meshnet.tap import Offload, Tap, open_bridge


async def run_host(config: MeshConfig, address: IPv4Interface | IPv6Interface) -> None:
    peer = PeerName(os.urandom(16))  # determines the host's MAC address
    with (
        closing(Tap("example0", peer, config.mtu, Offload)) as tap,
        open_bridge("examplebr0", tap, peer, address),
    ):
        async with Mesh(config, tap) as mesh:
            try:
                path = await ovs.open_fast_path(mesh, vxlan_fallback=True)
            except FastPathError as error:
                print(f"forwarding in user space: {error}", flush=True)
            else:
                print(f"fast path: {path.driver} on UDP port {path.port}", flush=True)
            async for event in mesh.events(PeerReachable):
                print(f"{event.nickname} is reachable", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address", type=ip_interface, help="on the overlay, such as 10.32.0.1/24")
    parser.add_argument("peers", nargs="*", help="underlay addresses of other hosts")
    parser.add_argument(
        "--trust", action="append", default=[], metavar="SUBNET", help="do not encrypt within it"
    )
    arguments = parser.parse_args()
    password = os.environ.get("MESHNET_PASSWORD")
    if not password:
        parser.error("set MESHNET_PASSWORD, because anyone could join a mesh without a password")
    config = MeshConfig(
        nickname=str(arguments.address.ip),
        password=password,
        peers=arguments.peers,
        trusted_subnets=arguments.trust,
    )
    with suppress(KeyboardInterrupt):
        asyncio.run(run_host(config, arguments.address))


try:
    main()
except MeshError as error:  # usually a lack of privileges
    sys.exit(str(error))
