"""Containers as a runtime creates them: a namespace with a veth pair to the host's bridge."""

import contextlib
from collections.abc import Iterator

from meshnet.cli.lab.hosts import Namespace
from netns.tools import devices, wait_until, wait_until_running

BRIDGE = "meshbr0"
OVERLAY_MTU = 1376


class Container:
    """A namespace whose only interface is connected to a bridge on its host.

    With a ``mac``, it has no IPv6 address and therefore sends no unsolicited frames.
    """

    def __init__(
        self, host: Namespace, number: int, bridge: str = BRIDGE, mac: str | None = None
    ) -> None:
        self.namespace = Namespace()
        self.ipv4, self.ipv6 = f"10.32.0.{number}", f"fd32::{number}"
        self.port = f"veth{number}"
        host.ip(
            f"link add {self.port} mtu {OVERLAY_MTU} type veth "
            f"peer name eth0 mtu {OVERLAY_MTU} netns {self.namespace.pid}",
            f"link set {self.port} master {bridge} up",
        )
        if mac is not None:
            self.namespace.ip(
                f"link set eth0 address {mac} addrgenmode none",
                f"addr add {self.ipv4}/24 dev eth0",
                "link set eth0 up",
            )
        else:
            self.namespace.ip(
                f"addr add {self.ipv4}/24 dev eth0",
                f"addr add {self.ipv6}/64 dev eth0 nodad",
                "link set eth0 up",
            )
        wait_until_running(self.namespace, "eth0")
        wait_until_running(host, self.port)


@contextlib.contextmanager
def container(
    host: Namespace, number: int, bridge: str = BRIDGE, mac: str | None = None
) -> Iterator[Container]:
    """Yield a container, and delete it on exit.

    ``number`` must be unique in a mesh, because neighbours cache an earlier container's MAC.
    """
    created = Container(host, number, bridge, mac)
    try:
        yield created
    finally:
        created.namespace.close()
        # The kernel deletes a namespace's veth pair asynchronously.
        wait_until(
            lambda: created.port not in devices(host), 10, "deletion of the container's veth"
        )
