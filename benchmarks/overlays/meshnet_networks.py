"""meshnet between containers with isolation, a policy, VIPs and sampling, and between hosts."""

import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from meshnet import generate_recovery_key
from meshnet.cli.lab.hosts import UNDERLAY_IPV4
from overlays.testbed import (
    CLIENT,
    HTTP_PORT,
    LOCAL,
    REMOTE,
    STREAM_PORT,
    Container,
    Network,
    Testbed,
    Traffic,
)
from support.processes import read_packet_counts
from tunnels.meshnet_node import THIS_CHECKOUT, UNENCRYPTED, MeshnetNode, fetch_report
from tunnels.site import Site
from tunnels.tunnel import InvalidMeasurementError

_VIPS = {LOCAL: "10.32.0.81", REMOTE: "10.32.0.80"}
_FORBIDDEN_PORT = 9
# The client's rule for UDP admits the flood.
_POLICY = f"""
[{CLIENT}]
select = "name={CLIENT}"
accept = [{{ from = "name={LOCAL}", ports = ["1024-65535/udp"] }}]
connect = [{{ to = "name={LOCAL}" }}, {{ to = "name={REMOTE}" }}]
""" + "".join(
    f"""
[{server}]
select = "name={server}"
accept = [{{ from = "name={CLIENT}", ports = [{STREAM_PORT}, {HTTP_PORT}] }}]
"""
    for server in _VIPS
)
# Exits with 0 if the SYN is dropped. Without a policy, the closed port resets the connection.
_PROBE = """
import errno, socket, sys
probe = socket.socket()
probe.settimeout(0.1)
sys.exit(probe.connect_ex((sys.argv[1], int(sys.argv[2]))) != errno.EAGAIN)
"""
_TAP, _VXLAN = "mesh0", "mesh0-vx4"
# A path counts as in use if it has forwarded this share of the client's packets.
_MIN_SHARE = 0.8


class MeshnetHosts(MeshnetNode):
    """The encrypted user-space path between the hosts' own TAP devices."""

    def deploy(self, testbed: Testbed) -> None:
        self.start(testbed)
        for name, host in testbed.placement.items():
            testbed.containers[name] = Container(host, host.namespace, host.inner, host.inner)

    def read_counters(self, _testbed: Testbed) -> dict[str, int]:
        return {}

    def validate(self, testbed: Testbed, _traffic: Traffic, _increase: dict[str, int]) -> str:
        return self.get_cipher(testbed)


class MeshnetContainers(MeshnetNode):
    """Containers that a policy selects, and whose clients dial only VIPs.

    The path is the kernel's between trusted subnets, unless the network ``is_encrypted``.
    """

    def __init__(
        self, name: str, checkout: Path, options: Mapping[str, str], *, is_encrypted: bool = False
    ) -> None:
        if is_encrypted:
            cipher, fastpath, path = "", "", {"--fastpath": "off"}
        else:
            cipher, fastpath, path = UNENCRYPTED, "auto", {"--trusted-subnets": str(UNDERLAY_IPV4)}
        super().__init__(name, cipher, {**path, **options}, fastpath, checkout, containers=True)

    def deploy(self, testbed: Testbed) -> None:
        self.start(testbed)
        first, ports = testbed.hosts[0], (f"--port={HTTP_PORT}", f"--port={STREAM_PORT}")
        for name, host in testbed.placement.items():
            namespace, address = self.attach_container(testbed, host, "--name", name)
            testbed.containers[name] = Container(host, namespace, address, _VIPS.get(name, address))
        (policy := first.directory / "policy.toml").write_text(_POLICY, encoding="utf-8")
        self.run_command(first, "policy", "apply", str(policy))
        for name, vip in _VIPS.items():
            self.run_command(first, "service", "create", name, "--address", vip, *ports)
            first.wait(partial(_is_policy_enforced, testbed, name), "the policy is not enforced")

    def attach_containers(self, _site: Site) -> None:
        """Do nothing: `deploy` attaches named containers."""

    def read_counters(self, testbed: Testbed) -> dict[str, int]:
        devices = read_packet_counts(testbed.hosts[0].namespace.pid)
        counters = {name: devices.get(name, (0, 0))[1] for name in (_TAP, _VXLAN)}
        counters[CLIENT] = testbed.containers[CLIENT].count_packets()[1]
        for host in testbed.hosts:
            counters[host.name] = _get_cache_report(fetch_report(host)).get("hits", 0)
        return counters

    def validate(self, testbed: Testbed, traffic: Traffic, increase: dict[str, int]) -> str:
        cipher = self.get_cipher(testbed)
        used = {name for name, count in increase.items() if count >= _MIN_SHARE * increase[CLIENT]}
        reports: list[Any] = [fetch_report(host) for host in testbed.hosts]
        if not all(report["firewall"]["isolated"] for report in reports):
            raise InvalidMeasurementError("the overlay is not isolated")
        if not _is_policy_enforced(testbed, traffic.server):
            raise InvalidMeasurementError("the policy is not enforced")
        if reason := self._validate_cache(testbed, traffic, used, reports):
            raise InvalidMeasurementError(reason)
        if traffic.server == REMOTE and (reason := self._validate_device(traffic, used)):
            raise InvalidMeasurementError(reason)
        return cipher

    def _validate_cache(
        self, testbed: Testbed, traffic: Traffic, used: set[str], reports: list[Any]
    ) -> str:
        hosts = {testbed.placement[name].name for name in (CLIENT, traffic.server)}
        states = [_get_cache_report(report) for report in reports]
        if self._options.get("--flow-cache") == "off":
            return "the flow cache is on" if any(each.get("active") for each in states) else ""
        if self._checkout != THIS_CHECKOUT and not any(states):
            return ""  # The other checkout predates the cache.
        if not all(each.get("active") for each in states):
            return "the flow cache is off: see `meshnet status --verbose`"
        return "the flow cache was not hit" if traffic.is_established and hosts - used else ""

    def _validate_device(self, traffic: Traffic, used: set[str]) -> str:
        if not self._fastpath:
            return "" if _TAP in used else "the traffic has bypassed the node"
        if _TAP in used:
            return "the node has forwarded the traffic"
        if "--tunnel-shortcut" not in self._options:
            return "" if _VXLAN in used else "the traffic has bypassed the VXLAN device"
        is_unused = traffic.is_established and _VXLAN in used
        return "the tunnel shortcut was not taken" if is_unused else ""


class LockedContainers(MeshnetContainers):
    """`MeshnetContainers` in a locked mesh, where the policy also binds the addresses."""

    def start(self, site: Site) -> None:
        key = generate_recovery_key()
        self._options["--owner"] = key.owner
        super().start(site)
        (path := site.hosts[0].directory / "recovery-key").touch(mode=0o600)
        path.write_text(key.secret, encoding="utf-8")
        self.run_command(site.hosts[0], "lock", "--yes", "--recovery-key-file", str(path))


def build_networks(name: str, checkout: Path) -> list[Network]:
    """Return the networks of a checkout, whose names start with ``name``."""
    return [
        MeshnetContainers(name, checkout, {}),
        MeshnetContainers(f"{name}-uncached", checkout, {"--flow-cache": "off"}),
        LockedContainers(f"{name}-locked", checkout, {}),
        MeshnetContainers(f"{name}-shortcut", checkout, {"--tunnel-shortcut": ""}),
        MeshnetContainers(f"{name}-encrypted", checkout, {}, is_encrypted=True),
        MeshnetHosts(f"{name}-hosts", checkout=checkout),
    ]


def _get_cache_report(report: Mapping[str, Any]) -> Mapping[str, Any]:
    return report.get("flow_cache") or {}


def _is_policy_enforced(testbed: Testbed, server: str) -> bool:
    """Return True if the server's host drops the client's SYN for a port that no rule allows."""
    probe = (sys.executable, "-ISc", _PROBE, testbed.containers[server].address)
    return not testbed.containers[CLIENT].namespace.run(*probe, str(_FORBIDDEN_PORT)).returncode
