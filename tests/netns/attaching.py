"""`Site`, the builder of test hosts, their nodes, and the network namespaces to attach to them."""

import contextlib
import shutil
from pathlib import Path

from meshnet.cli.lab.hosts import Namespace, Underlay
from meshnet.client import Client
from meshnet.features.attach.operations import attach
from netns.bare_host import BareHost
from netns.tools import MESHNET, Node, assert_no_traceback, parse_json_output, wait_until
from support.former_release import environment_of, unpack
from support.troubles import list_own_troubles

AUTO = ("--address", "auto")
CURRENT_RELEASE = ()
"""The command prefix that selects the current code, which is importable by default."""


class Box(Namespace):
    """A namespace that stands in for a container. ``address`` is its first attached address."""

    addresses = ()

    @property
    def address(self):
        return self.addresses[0].partition("/")[0]

    def get_addresses(self):
        """Return the global addresses that the kernel reports on the mesh interface."""
        output = self.run(
            "ip", "-brief", "addr", "show", "dev", "ethmesh", "scope", "global"
        ).stdout
        return output.split()[2:]

    def reaches(self, address, within_s=5):
        return not self.run("ping", "-n", "-c1", "-i0.1", f"-w{within_s}", address).returncode


class Host(Node):
    """A node with shortcuts for its local API and its CLI."""

    def call_api(self, method, path, **body):
        return Client(self.api).call(method, f"/v1/{path}", body)

    def run_cli(self, *words):
        return self.namespace.run(*MESHNET, *map(str, words), "--api", str(self.api))

    def run_json(self, *args):
        """Run a `meshnet` command of the node's release with --json, and parse its output."""
        command = (*self.release, *MESHNET, *args, "--json", "--api", str(self.api))
        return parse_json_output(self.namespace.run(*command))

    def switch_release(self, release):
        """Restart the node with another release, on the same state directory."""
        assert self.stop() == 0
        self.release = release
        self.start()

    def attach(self, box, *addresses, names=()):
        """Attach ``box`` in-process, which avoids the startup time of `meshnet attach`."""
        box.addresses = attach(Client(self.api), str(box.pid), addresses, names)["addresses"]
        return box

    def get_allocations(self):
        """Map each address that this host has allocated to the id of its user."""
        return {row["address"]: row["id"] for row in self.call_api("GET", "ipam")["uses"]}

    def get_endpoints(self):
        """Map each overlay address to its row of `meshnet ps`."""
        return {one: row for row in self.call_api("GET", "endpoints") for one in row["addresses"]}

    def address(self):
        def list_ipv4_addresses():
            return [each for each in self.report()["overlay_addresses"] if "." in each]

        return wait_until(list_ipv4_addresses, 10, "an IPv4 overlay address on the host")[0]

    def troubles(self):
        rows = list_own_troubles(self.report())
        return {row["id"]: row for row in rows if row["id"] != "open-network"}

    def trouble(self, id_):
        return wait_until(lambda: self.troubles().get(id_), 15, f"the trouble {id_}")

    def lose_state(self):
        self.kill()
        shutil.rmtree(self.directory / "state")


class Site(contextlib.ExitStack):
    """Hosts on one underlay. On exit, asserts that no node has logged a traceback."""

    def __init__(self, directory: Path, hosts: int = 3, **underlay_options):
        super().__init__()
        self.directory = directory
        self.underlay = self.enter_context(Underlay(hosts, **underlay_options))
        self.variables = {}
        """The `Node.variables` of each host's number."""

    def start_node(self, number, *options, release=CURRENT_RELEASE, namespace=None):
        """Start a node with exactly ``options`` on host ``number``, or in ``namespace``."""
        namespace = namespace or self.underlay.hosts[number - 1]
        host = Host(namespace, self.directory / str(number), *options)
        host.variables, host.release = self.variables.get(number, ()), release
        self.callback(lambda: assert_no_traceback(host.log_text()))
        self.callback(host.kill)
        host.start()
        return host

    def host(self, number, *options, target=None, release=CURRENT_RELEASE):
        """Start the node `host-<number>`, optionally with another host's number as its target."""
        options += ("--nickname", f"host-{number}", *([Underlay.ipv4(target)] if target else []))
        return self.start_node(number, *options, release=release)

    def pair(self, *options):
        return self.host(1, *AUTO, *options), self.host(2, *AUTO, *options, target=1)

    def box(self):
        return self.enter_context(contextlib.closing(Box()))

    def bare_host(self, number, kind=BareHost):
        """Give host ``number`` the private file system of a `BareHost` class, without a node."""
        host = kind(self.underlay.hosts[number - 1], self.directory / f"h{number}")
        return self.enter_context(contextlib.closing(host))

    def unpack_release(self, commit):
        """Unpack a former release, and return the command prefix that selects it."""
        environment = environment_of(unpack(commit, self.directory / "former"))
        return ("env", *(f"{key}={environment[key]}" for key in ("PYTHONPATH", "PYTHONSAFEPATH")))
