"""The meshnet tunnel as shipped: `python -m meshnet.node` on each host, with a password."""

import contextlib
import functools
import json
import secrets
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import meshnet
from meshnet.cli.lab.hosts import OPEN_VSWITCH, LabError, Namespace, check_tools
from meshnet.client import Client
from meshnet.errors import ApiError
from meshnet.report import ConnectionReport, Report
from support.ovs_probe import has_datapath
from tunnels.programs import run_program
from tunnels.site import Condition, Host, Site
from tunnels.tunnel import InvalidMeasurementError

THIS_CHECKOUT = Path(meshnet.__file__).parents[1]
_PORT = 6783
_ON = "on"
UNENCRYPTED = "none"
"""The cipher name that a node reports for an unencrypted session."""


class MeshnetNode:
    """A meshnet variant: the options of its nodes and, optionally, the cipher that they must use.

    If ``fastpath`` names a driver, the kernel must forward the frames instead of the node. The node
    runs from ``checkout``, which may be another release, so only options common to all releases are
    passed by default. With ``containers``, the node has the settings of `meshnet install`, which
    imply a bridge and firewall rules, and the traffic flows between attached containers.
    """

    def __init__(
        self,
        name: str = "meshnet",
        cipher: str = "",
        options: Mapping[str, str] | None = None,
        fastpath: str = "",
        checkout: Path = THIS_CHECKOUT,
        *,
        containers: bool = False,
    ) -> None:
        self.name = name
        self.is_variant = bool(options or fastpath or containers)
        """False for the default configuration."""
        self._checkout = checkout
        self._command = _command(checkout, "meshnet.node")
        self._containers = containers
        self._fastpath = fastpath
        self._cipher = cipher
        self._options = dict(options or {}) | ({"--fastpath": fastpath} if fastpath else {})
        self._offloads: list[set[str]] = []

    def supports(self, condition: Condition) -> bool:
        """Return False for a fast path through a relay, because the kernel does not relay."""
        return not (condition.relayed and self._fastpath)

    def check(self) -> None:
        if self._fastpath in ("odp", "ovs"):
            check_tools(OPEN_VSWITCH)
            if not has_datapath():
                raise LabError("the kernel lacks the openvswitch module (see benchmarks/README.md)")
        if self._checkout == THIS_CHECKOUT:
            return  # A missing option is a bug here, which must fail the measurement.
        for option in self._options:
            if option not in _node_help(self._command):
                raise LabError(f"this version of meshnet.node has no option {option}")

    def start(self, site: Site) -> None:
        [target] = site.relays or site.hosts[:1]
        password = target.directory / "password"
        password.touch(mode=0o600)
        password.write_text(secrets.token_hex(16))
        options = {
            "--password-file": str(password),
            "--mtu": str(site.condition.inner_mtu),
            **self._options,
        }
        for host in (*site.relays, *site.hosts):
            switch = []
            if self._fastpath == "ovs":
                switch = ["env", f"OVS_RUNDIR={site.start_switch(host).directory}"]
            host.start(
                *(*switch, *self._command),
                *(
                    "--nickname",
                    host.name,
                    "--address",
                    "auto" if self._containers else host.inner_cidr,
                ),
                *("--state-dir", str(host.directory / "state"), "--api", str(_api(host))),
                *(word for pair in options.items() for word in pair if word),
                *([target.endpoint(_PORT)] if host is not target else []),
            )
        path = self._get_expected_path(site.condition)
        for host in site.hosts:
            for other in site.list_peers(host):
                host.wait(partial(_has_path, host, other, path), f"no {path} path")
        if self._containers:
            self.attach_containers(site)
        self._offloads = [_offloads(fetch_report(host)) for host in site.hosts]

    def get_cipher(self, site: Site) -> str:
        ciphers = set()
        for host, at_start in zip(site.hosts, self._offloads, strict=True):
            report = fetch_report(host)
            for other in site.list_peers(host):
                rows = [row for row in report["connections"] if row["nickname"] == other.name]
                if not rows:
                    raise InvalidMeasurementError("the connection was lost")
                if reason := self._validate_connection(rows[0], site.condition):
                    raise InvalidMeasurementError(reason)
                ciphers.add(rows[0]["cipher"])
            if reason := self._validate_offloads(at_start, _offloads(report), site.condition):
                raise InvalidMeasurementError(reason)
            if reason := _explain_inactive_sampling(report):
                raise InvalidMeasurementError(f"traffic is not sampled: {reason}")
        return " and ".join(sorted(ciphers))

    def attach_containers(self, site: Site) -> None:
        """Attach a container to each host, and make its address the host's inner address."""
        for host in site.hosts:
            _, host.inner = self.attach_container(site, host)

    def attach_container(self, site: Site, host: Host, *options: str) -> tuple[Namespace, str]:
        """Attach a new container, and return its namespace and its allocated address."""
        container = site.create_container(host)
        # The container shares this machine's file system, so its resolv.conf must not be changed.
        words = ("attach", str(container.pid), "--no-dns", "--json", *options)
        cidrs = json.loads(self.run_command(host, *words))["addresses"]
        cidr = next(each for each in cidrs if (":" in each) == site.condition.ipv6_inside)
        return container, cidr.partition("/")[0]

    def run_command(self, host: Host, *words: str) -> str:
        """Run a `meshnet` command on a host, and return its stdout. Raises LabError."""
        command = (*_command(self._checkout, "meshnet"), *words, "--api", str(_api(host)))
        return run_program(*host.namespace.command(*command))

    def _validate_offloads(self, at_start: set[str], now: set[str], condition: Condition) -> str:
        """Return why the offload state invalidates the measurement, or "" if it is valid.

        An offload that the kernel never supported is acceptable. One that the node disabled during
        the run is not.
        """
        if self._options.get("--offload") == "off":
            return f"offloads are enabled: {' '.join(sorted(now))}" if now else ""
        if condition.offloads and not at_start:
            return "no offload is enabled"
        return (
            f"offloads disabled during the run: {' '.join(sorted(at_start - now))}"
            if at_start - now
            else ""
        )

    def _get_expected_path(self, condition: Condition) -> str:
        if condition.relayed:
            return "relay"
        return "fastpath" if self._fastpath else "direct"

    def _validate_connection(self, connection: ConnectionReport, condition: Condition) -> str:
        if connection["state"] != "established":
            return f"the connection is {connection['state']}"
        if not connection["encrypted"] and self._cipher != UNENCRYPTED:
            return "frames are not encrypted"
        if connection["path"] != self._get_expected_path(condition):
            return f"the path is {connection['path'] or 'unknown'}"
        if self._cipher not in ("", connection["cipher"]):
            return f"the cipher is {connection['cipher']}, expected {self._cipher}"
        return ""


def _api(host: Host) -> Path:
    return host.directory / "api.sock"


def fetch_report(host: Host) -> Report:
    """Fetch the node's report. Raises InvalidMeasurementError if the local API fails."""
    try:
        return Client(_api(host)).report()
    except ApiError as error:
        raise InvalidMeasurementError(str(error)) from error


def _offloads(report: Report) -> set[str]:
    return {name for name, state in report["data_path"]["offloads"].items() if state == _ON}


def _explain_inactive_sampling(report: Mapping[str, Any]) -> str:
    """Return why the live view does not sample, or "" if it does or the release has no view."""
    reason: str = report.get("view", {}).get("blind", "")
    return reason


def _has_path(host: Host, other: Host, path: str) -> bool:
    with contextlib.suppress(InvalidMeasurementError):
        return any(
            (row["nickname"], row["state"], row["path"]) == (other.name, "established", path)
            for row in fetch_report(host)["connections"]
        )
    return False


def _command(checkout: Path, module: str) -> tuple[str, ...]:
    """Return the command that runs a checkout's module with this interpreter's packages."""
    # --chdir selects the checkout for the node, and PYTHONPATH also for its child processes.
    where = ("--chdir", str(checkout), f"PYTHONPATH={checkout}")
    return ("env", *where, sys.executable, "-m", module)


@functools.cache
def _node_help(command: tuple[str, ...]) -> frozenset[str]:
    """Return the words of the node's ``--help`` output, which include its options."""
    done = subprocess.run([*command, "--help"], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise LabError(f"{' '.join(command)}: {(done.stderr.splitlines() or ['failed'])[-1]}")
    return frozenset(done.stdout.split())
