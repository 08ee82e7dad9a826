"""The host's kernel accepts the ARP/ND proxy replies configured with `Mesh.set_neighbours`."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from meshnet.cli.lab.hosts import Namespace, terminate
from meshnet.linux.routing.neighbours import read_neighbour_table
from netns.fixtures.containers import BRIDGE, container
from netns.fixtures.tools import in_namespace, wait_until

UNASSIGNED_IPS = {4: "10.32.0.77", 6: "fd32::77"}
REMOTE_IPS = {4: "10.32.0.2", 6: "fd32::2"}
PROXIED_MAC = "02:00:00:00:77:77"
BOTH_FAMILIES = pytest.mark.parametrize("family", [4, 6], ids=["IPv4", "IPv6"])

PROGRAM = """
import asyncio, json, sys
from ipaddress import ip_address
from meshnet import Mesh, MeshConfig
from meshnet.ids import PeerName, mac_of
from meshnet.ports import Offload
from meshnet.tap.device import Tap

async def main():
    names = PeerName(bytes(16)), PeerName(bytes(15) + b"1")
    near, far = (Tap(tap, name, 1376, Offload) for tap, name in zip(("near", "far"), names))
    config = MeshConfig(listen="127.0.0.1:0")
    async with Mesh(config, near) as a:
        async with Mesh(MeshConfig(listen="127.0.0.1:0", peers=[a.address]), far):
            await a.wait_connected()
            table = json.loads(sys.argv[1]) | {ip: mac_of(names[1]).hex() for ip in sys.argv[2:]}
            a.set_neighbours({ip_address(ip): bytes.fromhex(mac) for ip, mac in table.items()})
            print("ready", flush=True)
            await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def near() -> Iterator[Namespace]:
    """Yield a host with the TAP device ``near``; the mesh's other TAP device is on a second
    host."""
    table = json.dumps(dict.fromkeys(UNASSIGNED_IPS.values(), PROXIED_MAC.replace(":", "")))
    with closing(Namespace()) as local, closing(Namespace()) as remote:
        command = (sys.executable, "-c", PROGRAM, table, *REMOTE_IPS.values())
        program = local.start(*command, stdout=subprocess.PIPE)
        try:
            assert program.stdout is not None
            assert program.stdout.readline() == b"ready\n"
            local.ip(
                "addr add 10.32.0.1/24 dev near",
                "addr add fd32::1/64 dev near nodad",
                "link set near up",
                f"link set far netns {remote.pid}",
            )
            remote.ip(
                "addr add 10.32.0.2/24 dev far",
                "addr add fd32::2/64 dev far nodad",
                "link set far up",
            )
            yield local
        finally:
            terminate([program])
            program.stdout.close()


def get_neighbour_mac(host: Namespace, address: str) -> str:
    """Return the MAC address in the host's neighbour table for ``address``, or "" if it has
    none."""
    rows = json.loads(host.run("ip", "-j", "neigh", "show", address).stdout)
    return rows[0].get("lladdr", "") if rows else ""


def test_arping_gets_the_mac_from_the_proxy_table(near: Namespace) -> None:
    result = near.run("arping", "-c", "1", "-w", "5", "-I", "near", UNASSIGNED_IPS[4])
    assert result.returncode == 0, result.stdout + result.stderr
    assert PROXIED_MAC in result.stdout.lower()


@BOTH_FAMILIES
def test_kernel_accepts_the_proxy_reply(near: Namespace, family: int) -> None:
    near.run("ping", "-c", "1", "-W", "1", UNASSIGNED_IPS[family])
    assert get_neighbour_mac(near, UNASSIGNED_IPS[family]) == PROXIED_MAC


@BOTH_FAMILIES
def test_remote_host_is_reachable_via_the_proxy_reply(near: Namespace, family: int) -> None:
    result = near.run("ping", "-c", "3", "-i", "0.2", "-w", "10", REMOTE_IPS[family])
    assert result.returncode == 0, result.stdout + result.stderr


def test_container_behind_a_bridge_gets_proxy_replies(near: Namespace) -> None:
    near.ip(f"link add {BRIDGE} up type bridge", f"link set near master {BRIDGE}")
    try:
        with container(near, 3) as guest:
            for family in (4, 6):
                guest.namespace.run("ping", "-c", "1", "-W", "1", UNASSIGNED_IPS[family])
                assert get_neighbour_mac(guest.namespace, UNASSIGNED_IPS[family]) == PROXIED_MAC
                result = guest.namespace.run(
                    "ping", "-c", "3", "-i", "0.2", "-w", "10", REMOTE_IPS[family]
                )
                assert result.returncode == 0, result.stdout + result.stderr
    finally:
        near.ip(f"link del {BRIDGE}")


def test_proxy_does_not_answer_duplicate_address_detection(near: Namespace) -> None:
    result = near.run("arping", "-D", "-c", "2", "-w", "3", "-I", "near", UNASSIGNED_IPS[4])
    assert result.returncode == 0, "the proxy defended the address: " + result.stdout
    near.ip(f"addr add {UNASSIGNED_IPS[6]}/64 dev near")

    def flags() -> dict[str, bool] | None:
        [link] = json.loads(near.run("ip", "-j", "addr", "show", "dev", "near").stdout)
        [row] = [row for row in link["addr_info"] if row["local"] == UNASSIGNED_IPS[6]]
        return row if not row.get("tentative") or row.get("dadfailed") else None

    try:
        assert "dadfailed" not in wait_until(flags, 10, "duplicate address detection finishes")
    finally:
        near.ip(f"addr del {UNASSIGNED_IPS[6]}/64 dev near")


@pytest.mark.parametrize("version", [4, 6])
def test_the_machines_neighbour_table_is_readable_in_a_namespace(version: int) -> None:
    with closing(Namespace()) as host:
        table = in_namespace(host, lambda: read_neighbour_table(version))
        shown = host.run("ip", f"-{version}", "-statistics", "ntable").stdout
    assert f"thresh3 {table.limit} " in shown
    assert f"table_fulls {table.overflows} " in shown
