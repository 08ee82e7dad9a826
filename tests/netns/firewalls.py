"""The real ufw and firewalld, confined to a test host, and helpers that test a firewall."""

import contextlib
import subprocess
import threading
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Namespace, terminate
from meshnet.report import TroubleReport
from netns.attaching import Box
from netns.bare_host import BareHost
from netns.docker import UPDATE_LINKER_CACHE
from netns.plugins import get_netns_path, run_plugin
from netns.tools import Node, set_sysctls, tcp_connection, tcp_listener, udp_socket, wait_until
from support.engines import find_unpacked

_TREE = find_unpacked("firewalls")
# The firewalls use absolute paths, so their files are overlaid on the host's. The host's own files
# take precedence. Debian 12 packages install some files in /lib, which is a link to /usr/lib.
_OVERLAY = f"""set -e
for place in bin sbin lib share; do
  layers=/usr/$place
  for layer in {_TREE}/usr/$place {_TREE}/$place; do
    [ ! -d $layer ] || layers=$layers:$layer
  done
  mount -t overlay -o ro,lowerdir=$layers overlay /usr/$place
done
rm -rf /etc/ufw /etc/firewalld
cp -a {_TREE}/etc/ufw {_TREE}/etc/firewalld /etc
cp {_TREE}/etc/protocols {_TREE}/etc/services /etc
cp {_TREE}/etc/default/ufw /etc/default
# The package's installation script copies these templates.
cp /usr/share/ufw/iptables/*.rules /usr/share/ufw/ufw.conf /etc/ufw
"""
# A system bus in the host's private /run, which cannot activate services.
_BUS_CONFIG = """<busconfig>
  <type>system</type>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <auth>EXTERNAL</auth>
  <policy context="default">
    <allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>
  </policy>
</busconfig>"""
RELOAD_COMMANDS = {"ufw": "ufw reload", "firewalld": "firewall-cmd --reload"}


def find_skip_reason() -> str:
    """Return the reason to skip the tests of ufw and firewalld, or "" if they can run."""
    packages = ("iptables", "dbus", "netbase", "ufw", "firewalld")
    is_unpacked = all(find_unpacked(f"firewalls/.{name}-package") for name in packages)
    return "" if is_unpacked else "no ufw or firewalld; `make test-system` fetches them"


class FirewallHost(BareHost):
    """A host on which ufw and firewalld are installed with their defaults, but not yet enabled."""

    def __init__(self, network: Namespace, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        super().__init__(network, directory)
        self._daemons: list[subprocess.Popen[bytes]] = []
        self.check_output(_OVERLAY)

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        # These variables would direct a client to a daemon of the test machine.
        return super().run(f"unset DBUS_SYSTEM_BUS_ADDRESS DOCKER_HOST; {line}")

    def enable(self, firewall: str) -> None:
        """Enable "ufw" or "firewalld", and wait until its rules are in force."""
        if firewall == "ufw":
            self.check_output("ufw --force enable")
            return
        self.check_output(f"mkdir /run/dbus && echo '{_BUS_CONFIG}' > /run/dbus/bus.conf")
        self.start_daemon("dbus-daemon", "--nofork", "--config-file", "/run/dbus/bus.conf")
        self.wait_for("test -S /run/dbus/system_bus_socket")
        self.start_daemon("firewalld", "--nofork", "--nopid", "--log-target", "console")
        self.wait_for("firewall-cmd --state")

    def start_docker(self) -> None:
        """Start a dockerd that shares the host's system bus, and so registers with firewalld."""
        mount = "mountpoint -q /sys/fs/cgroup || mount -t cgroup2 cgroup2 /sys/fs/cgroup"
        self.check_output(f"{mount}; {UPDATE_LINKER_CACHE}")
        self.start_daemon("dockerd", "--storage-driver", "vfs")
        self.wait_for("docker version")

    def start_daemon(self, *command: str) -> None:
        """Start a process on the host that runs until the host is closed."""
        prefix = ("setpriv", "--pdeathsig", "KILL", *self.nsenter_prefix())
        with (self.directory / "daemons.log").open("ab") as log:
            arguments = [*prefix, "env", "-u", "DBUS_SYSTEM_BUS_ADDRESS", *command]
            self._daemons.append(subprocess.Popen(arguments, stdout=log, stderr=log))

    def wait_for(self, line: str) -> None:
        """Wait until a shell command line succeeds. Fail early if a daemon has exited."""

        def succeeds() -> bool:
            log = (self.directory / "daemons.log").read_text(errors="replace")
            assert all(daemon.poll() is None for daemon in self._daemons), log
            return self.run(line).returncode == 0

        wait_until(succeeds, 60, line)

    def close(self) -> None:
        for daemon in reversed(self._daemons):
            terminate([daemon], timeout_s=15)
        super().close()


def find_firewall_troubles(node: Node) -> dict[str, TroubleReport]:
    """Return the node's troubles about another firewall, by id."""
    troubles = node.report()["troubles"]
    return {row["id"]: row for row in troubles if row["id"] in ("host-firewall", "bridge-filtered")}


def set_br_netfilter(host: Namespace, is_enabled: bool) -> None:
    """Enable or disable br_netfilter for one namespace; skip the test if it cannot be enabled."""
    if Path("/proc/sys/net/bridge").exists():
        names = ("iptables", "ip6tables")
        set_sysctls(host, *(f"net.bridge.bridge-nf-call-{name}={is_enabled:d}" for name in names))
    elif is_enabled:
        pytest.skip("not on this machine: br_netfilter")


def attach_with_published_port(node: Node, box: Box, host_port: int, port: int) -> Box:
    """Attach ``box`` as podman does, under the name `web`, and publish a TCP and a UDP port."""
    mapping = {"host_port": host_port, "container_port": port, "protocol": "tcp,udp", "range": 1}
    request = {
        "container_id": f"{box.pid:064}",
        "container_name": "web",
        "network": {"name": "mesh", "options": {"api": str(node.api)}},
        "network_options": {"interface_name": "ethmesh"},
        "port_mappings": [mapping],
    }
    result = run_plugin(node, "meshnet-netavark", request, "setup", get_netns_path(box))
    assert result.returncode == 0, result.stdout + result.stderr
    box.addresses = box.get_addresses()
    return box


class EchoServer(contextlib.ExitStack):
    """Accepts TCP connections and echoes UDP datagrams on a port, and records the datagrams."""

    def __init__(self, namespace: Namespace, port: int, address: str = "0.0.0.0") -> None:
        super().__init__()
        self.sources: dict[bytes, str] = {}
        """The source address of each datagram, by its content."""
        self.enter_context(tcp_listener(namespace, address, port))
        self._udp = self.enter_context(udp_socket(namespace, address, port))
        self._udp.settimeout(0.05)
        self._stopped = threading.Event()
        thread = threading.Thread(target=self._serve)
        thread.start()
        self.callback(thread.join)
        self.callback(self._stopped.set)

    def _serve(self) -> None:
        while not self._stopped.is_set():
            with contextlib.suppress(OSError):  # A timeout, or no route to the client.
                data, client = self._udp.recvfrom(100)
                self.sources[data] = client[0]
                self._udp.sendto(data, client)


def connects(client: Namespace, address: str, port: int, timeout_s: float = 0.5) -> bool:
    """Return True if a new TCP connection succeeds."""
    with contextlib.suppress(OSError):
        tcp_connection(client, address, port, timeout_s).close()
        return True
    return False


def echoes(client: Namespace, address: str, port: int, data: bytes = b"hello") -> bool:
    """Return True if a datagram from a new UDP socket is echoed."""
    with (
        udp_socket(client, "::" if ":" in address else "0.0.0.0") as udp,
        contextlib.suppress(OSError),
    ):
        udp.settimeout(0.5)
        udp.sendto(data, (address, port))
        return udp.recv(100) == data
    return False


def resolves(client: Namespace, server: str, name: str, *options: str) -> bool:
    """Return True if the DNS server returns an IPv4 address for the name."""
    result = client.run("dig", "+short", "+time=1", "+tries=1", *options, f"@{server}", name)
    return result.returncode == 0 and bool(result.stdout)
