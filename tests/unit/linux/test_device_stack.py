"""Tests for identifying the overlay's devices in various device stacks."""

import pytest

from meshnet.ids import PeerName
from meshnet.linux.bridge import build_alias
from meshnet.linux.device_stack import DeviceStack
from meshnet.linux.links import Link

NODE_ALIAS = build_alias(PeerName(bytes(16)))


def device(
    index: int, name: str, kind: str, master: int = 0, *, lower: int = 0, alias: str = ""
) -> Link:
    return Link(index, name, kind, bytes(6), 1500, master, alias, True, False, lower)


ETH0 = device(1, "eth0", "")
TAP = device(2, "mesh0", "tun")


def port(link: Link, master: int) -> Link:
    return link.replaced(master=master)


@pytest.mark.parametrize(
    ("devices", "overlay"),
    [
        ([ETH0, TAP], {"mesh0"}),
        ([ETH0, port(TAP, 3), device(3, "br0", "bridge")], {"mesh0", "br0"}),
        ([ETH0, TAP, device(3, "mesh0.5", "vlan", lower=2)], {"mesh0", "mesh0.5"}),
        ([ETH0, TAP, device(3, "eth0.5", "vlan", lower=1)], {"mesh0"}),
        (
            [
                *(ETH0, port(TAP, 3), device(3, "br0", "bridge")),
                *(device(4, "mac0", "macvlan", lower=3), device(5, "v5", "vlan", 6, lower=4)),
                device(6, "br6", "bridge"),
            ],
            {"mesh0", "br0", "mac0", "v5", "br6"},
        ),
        # A bridge with the host's NIC belongs to the underlay, as do the devices on top of it.
        (
            [
                *(port(ETH0, 3), port(TAP, 3), device(3, "br0", "bridge")),
                device(4, "br0.5", "vlan", lower=3),
            ],
            {"mesh0"},
        ),
        (
            [
                *(port(ETH0, 4), device(4, "bond0", "bond"), device(5, "b.7", "vlan", 3, lower=4)),
                *(port(TAP, 3), device(3, "br0", "bridge")),
            ],
            {"mesh0"},
        ),
        # Containers' veths are not NICs, and a VRF is not a layer-2 segment.
        (
            [ETH0, port(TAP, 3), device(3, "br0", "bridge"), device(4, "veth4", "veth", 3)],
            {"mesh0", "br0"},
        ),
        ([port(ETH0, 3), port(TAP, 3), device(3, "blue", "vrf")], {"mesh0"}),
        # The TAP device of another node on the same host.
        (
            [ETH0, device(4, "mesh1", "tun", 5, alias=NODE_ALIAS), device(5, "b", "bridge")],
            {"mesh1", "b"},
        ),
        # A node's bridge whose TAP device is detached or not yet attached.
        ([ETH0, TAP, device(3, "br0", "bridge", alias=NODE_ALIAS)], {"mesh0", "br0"}),
        ([port(ETH0, 3), TAP, device(3, "br0", "bridge", alias=NODE_ALIAS)], {"mesh0"}),
    ],
)
def test_overlay_devices_are_identified(devices: list[Link], overlay: set[str]) -> None:
    assert DeviceStack(devices, {"mesh0"}, {"eth0"}).overlay_names == overlay


def test_bridge_with_the_only_host_address_is_shared_with_the_underlay() -> None:
    """This is the case inside a container, whose uplink is a veth."""
    devices = [device(1, "eth0", "veth", 3), port(TAP, 3), device(3, "br0", "bridge")]
    stack = DeviceStack(devices, {"mesh0"}, {"br0"})
    assert stack.overlay_names == {"mesh0"}
    assert stack.shared == {3}
    # Docker's bridge leads to no other host.
    with_docker = [*devices, device(5, "docker0", "bridge")]
    assert DeviceStack(with_docker, {"mesh0"}, {"br0", "docker0"}).overlay_names == {"mesh0"}
    other = DeviceStack([*devices, device(4, "eth1", "veth")], {"mesh0"}, {"br0", "eth1"})
    assert other.overlay_names == {"mesh0", "br0"}


def test_bridge_without_a_nic_is_a_container_bridge() -> None:
    stack = DeviceStack(
        [port(ETH0, 3), device(3, "br0", "bridge"), device(4, "docker0", "bridge")], ()
    )
    assert [stack.is_inner(name) for name in ("eth0", "br0", "docker0")] == [False, False, True]
