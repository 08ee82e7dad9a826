"""Checks the fast path of a host whose session does not use the route's source address."""

from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.mesh import LabMesh
from meshnet.ids import join_host_port
from netns.fast_path import FALLBACKS, MeshLog, get_paths, get_peer_addresses
from netns.takeover import TIMEOUT_S, NumberedStream, TcpStream, take_over, wait_renegotiated
from netns.tools import wait_until

_PORT = 6783


class FloatingMesh(LabMesh):
    """Two hosts. The second reaches only the first's floating address, until `withdraw`."""

    def __init__(self, driver, version, *, sealed, is_bound=False):
        address = Underlay.ipv6 if version == 6 else Underlay.ipv4
        self.floating, self.primary = address(1), address(100)
        self._is_bound = is_bound
        super().__init__(2, fastpath=driver, sealed=sealed, ipv6_underlay=version == 6)

    def start_node(self, host, *options):
        is_ipv6 = ":" in self.floating
        if host.node is None:
            other = Underlay.ipv4 if is_ipv6 else Underlay.ipv6
            host.namespace.ip(f"addr flush dev eth0 to {other(host.number)}")
            if host.number == 2:
                host.namespace.ip(f"route add blackhole {self.primary}")
            else:
                host.namespace.ip(
                    f"addr flush dev eth0 to {self.floating}",
                    f"addr add {self.primary}/{'64 nodad' if is_ipv6 else 24} dev eth0",
                    f"addr add {self.floating} dev eth0 {'nodad preferred_lft 0' * is_ipv6}",
                )
        if host.number == 1:
            options += ("--advertise", self.primary)
            options += ("--listen", join_host_port(self.floating, _PORT)) * self._is_bound
        super().start_node(host, *options)

    def withdraw(self):
        """Remove the floating address, and wait until both nodes have given up its tunnel.

        The session moves first, so the reports briefly show the new address with the old tunnel.
        """
        log = MeshLog(self)
        self.hosts[1].namespace.ip(f"route del blackhole {self.primary}")
        self.hosts[0].namespace.ip(f"addr flush dev eth0 to {self.floating}")

        def have_fallen_back():
            names = {line.partition(":")[0] for line in log.find(("fast path not in use",))}
            return len(names) == len(self.hosts)

        wait_until(have_fallen_back, TIMEOUT_S, "the fallback on both hosts")

    def check_fast_path(self, address):
        one, two = self.hosts
        two.wait_up(TIMEOUT_S)
        expected = {address}, {f"[{address}]"}
        wait_until(lambda: get_peer_addresses(two) in expected, TIMEOUT_S, address, 0.5)
        log = MeshLog(self)
        wait_renegotiated(self)
        with TcpStream(one, two), TcpStream(two, one):
            assert get_paths(one) == get_paths(two) == {"fastpath"}, log.find(FALLBACKS)


def check_floating_address(driver, version, *, sealed):
    """Assert that the tunnel uses the address, keeps it in a takeover, and then leaves it."""
    with FloatingMesh(driver, version, sealed=sealed) as mesh:
        one, two = mesh.hosts
        mesh.check_fast_path(mesh.floating)
        with NumberedStream(one.namespace, two.namespace, two.overlay_ipv4, 0.05) as stream:
            take_over(mesh, one)
            mesh.check_fast_path(mesh.floating)
            assert not stream.list_lost()
            mesh.withdraw()
            mesh.check_fast_path(mesh.primary)
