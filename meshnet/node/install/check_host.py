"""`meshnet check-host`: finds out which kernel features a node would have on this host.

The probes create what a node creates, in a network namespace that disappears with the process.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TypedDict

import click
from rich.table import Table

from meshnet.cli.render import Listing, add_row, show
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.errors import ConfigError, MeshError
from meshnet.ids import PEER_NAME_BYTES, PeerName
from meshnet.linux import kernel, links, privileges, sock_diag
from meshnet.linux.commands import run_program
from meshnet.linux.fastpath import ipsec
from meshnet.linux.fastpath.ingress_filter import IngressFilter
from meshnet.linux.fastpath.oversize_filter import add_oversize_filter
from meshnet.linux.fastpath.underlay_mtu import choose_overlay_mtu, list_fitting_mtus
from meshnet.linux.firewall import br_netfilter, conntrack, nftables
from meshnet.linux.kernel import KernelFeature
from meshnet.linux.routing.neighbours import read_neighbour_table
from meshnet.linux.routing.rules import reconcile_rule
from meshnet.node.arch_check import check_architecture
from meshnet.node.host.neighbour_overflow import MIN_SUGGESTED_LIMIT
from meshnet.node.install import weave
from meshnet.ovs import get_default_rundir, has_switch
from meshnet.tap.device import Tap
from meshnet.wire.fast_path import MIN_PORT

_LOOPBACK_INDEX = 1
_PEER = PeerName(bytes(PEER_NAME_BYTES))
# A node that `meshnet install` has configured cannot start without these.
_REQUIRED = (kernel.TUN, kernel.BRIDGE)
_VXLAN_REPLACES = "No action is needed where the driver vxlan works, which replaces it."

_States = dict[KernelFeature, bool | None]


class FeatureReport(TypedDict):
    """A kernel feature. ``available`` is None if its probe could not run."""

    id: str
    name: str
    available: bool | None
    options: list[str]
    modules: list[str]
    needed_for: str
    advice: str
    command: str


class HostReport(TypedDict):
    """The result of `check_host`; see docs/reference/commands.md."""

    kernel: str
    architecture: str
    nft: str
    data_path: str | None
    trusted_data_path: str | None
    overlay_mtu: int
    neighbour_limits: dict[str, int]
    features: list[FeatureReport]
    loaded_modules: list[str]
    warnings: list[str]
    errors: list[str]


def check_host() -> HostReport:
    """Probe the host. The process must have one thread, and loses the host's network."""
    if os.geteuid() != 0:  # Only root's PATH has nft and modprobe on Debian.
        os.environ["PATH"] = os.environ.get("PATH", os.defpath) + ":/usr/sbin:/sbin"
    system, modules, version = os.uname(), _list_modules(), _read_nft_version()
    limits, warnings, errors = _read_neighbour_limits(), weave.list_warnings(), []
    states: _States = dict.fromkeys(kernel.FEATURES)
    states |= {
        kernel.NFT: version is not None,
        kernel.BR_NETFILTER: br_netfilter.is_loaded() or br_netfilter.is_loadable(),
        kernel.MULTICAST: kernel.has_multicast(),
        kernel.PACKET: kernel.has_packet_sockets(),
        kernel.OPENVSWITCH: kernel.has_openvswitch(),
        **kernel.probe_cgroup_controllers(),
    }
    runs_switch = has_switch(get_default_rundir())
    overlay_mtu = choose_overlay_mtu(())
    if small := sorted({name for name, mtu in list_fitting_mtus(()) if mtu < overlay_mtu}):
        warnings.append(
            f"the MTU of {', '.join(small)} is too small for the encrypted fast path: raise it, or "
            "peers that are reached there stay in user space"
        )
    # A new user namespace changes the UID and the capabilities, so these checks precede it.
    is_root, tun_problem = os.geteuid() == 0, privileges.find_tun_problem()
    denial = privileges.explain_denial("NET_ADMIN", "SYS_ADMIN")
    if tun_problem and (is_root or not privileges.TUN.exists()):
        errors.append(tun_problem)
    if is_root and privileges.list_missing_capabilities("NET_ADMIN"):
        errors.append(f"a node cannot create devices: {privileges.explain_denial('NET_ADMIN')}")
    if _enter_new_namespace():
        states |= {feature: _run_probe(probe) for feature, probe in _PROBES.items()}
        for feature in (*kernel.FAMILIES.values(), *kernel.EXPRESSIONS):
            with contextlib.suppress(MeshError, OSError):
                states[feature] = not nftables.lacks_feature(feature)
    if any(
        states[each] is None
        for each in _PROBES
        if each is not kernel.TUN or tun_problem not in errors
    ):
        warnings.append(f"some probes did not run: {denial}")
    if not privileges.TUN.exists() and (privileges.has_tun_driver() or kernel.MODULES.exists()):
        states[kernel.TUN] = None  # A missing device node says nothing about the kernel.
    if version and _parse_version(version) < _parse_version(kernel.MIN_NFT_VERSION):
        warnings.append(
            f"nft {version} may reject rules: install {kernel.MIN_NFT_VERSION} or later"
        )
    try:
        check_architecture(system.machine, sys.byteorder)
    except ConfigError as error:
        errors.append(str(error))
    errors += (each.absence for each in _REQUIRED if states[each] is False)
    driver = _choose_driver(states, runs_switch=runs_switch)
    features = [_describe_feature(*each, driver) for each in states.items()]
    return {
        "kernel": system.release,
        "architecture": system.machine,
        "nft": version or "",
        "data_path": {True: driver, False: "user", None: None}[states[kernel.ESP]],
        "trusted_data_path": driver,
        "overlay_mtu": overlay_mtu,
        "neighbour_limits": limits,
        "features": features,
        "loaded_modules": sorted(_list_modules() - modules),
        "warnings": warnings,
        "errors": errors,
    }


def print_report(report: HostReport) -> None:
    """Print the host's summary, its features, and the remedy for each one that is missing."""
    summary = Table.grid(padding=(0, 2))
    add_row(summary, "Kernel", f"{report['kernel']} ({report['architecture']})")
    add_row(summary, "nft", report["nft"] or "missing, or unable to run")
    add_row(summary, "Data path", _format_data_path(report))
    mtu = report["overlay_mtu"]
    advice = f"; the encrypted fast path of an existing mesh needs --mtu {mtu} or less"
    add_row(summary, "Overlay MTU", f"{mtu} for a new mesh" + advice * (mtu < DEFAULT_OVERLAY_MTU))
    for name, limit in report["neighbour_limits"].items():
        advice = "; raise it if this host's containers together talk to more addresses"
        add_row(
            summary, "Neighbours", f"{name} is {limit}" + advice * (limit < MIN_SUGGESTED_LIMIT)
        )
    if report["loaded_modules"]:
        add_row(summary, "Autoloaded", " ".join(report["loaded_modules"]))
    show(summary)
    click.echo()
    table = Listing("FEATURE", "STATE", "NEEDED FOR")
    for row in report["features"]:
        state = {True: "ok", False: "missing", None: "unknown"}[row["available"]]
        add_row(table, row["id"], state, row["needed_for"])
    show(table)
    for feature, row in zip(kernel.FEATURES, report["features"], strict=True):
        if row["available"] is False:
            level = "Note" if row["advice"] == _VXLAN_REPLACES else "Warning"
            command = row["command"] and f" Try: {row['command']}"
            click.echo(f"{level}: {feature.absence}. {row['advice']}{command}")
    for warning in report["warnings"]:
        click.echo(f"Warning: {warning}.")
    if not report["errors"]:  # The command's error is the verdict otherwise.
        click.echo(f"\n{_format_verdict(report)}")


def _format_verdict(report: HostReport) -> str:
    states = {row["id"]: row["available"] for row in report["features"]}
    if any(states[each.id] is None for each in _REQUIRED):
        return "It is unknown whether a node can run on this host: repeat this command as root."
    rows = (row for row in report["features"] if row["advice"] != _VXLAN_REPLACES)
    if missing := [row["id"] for row in rows if row["available"] is False]:
        return f"A node can run on this host, without what needs {', '.join(missing)}."
    return "A node can run on this host."


def _format_data_path(report: HostReport) -> str:
    path, trusted = report["data_path"], report["trusted_data_path"]
    if path != "user":
        return f"kernel fast path ({path}), encrypted with ESP" if path else "unknown"
    if trusted in (None, "user"):
        return "user space, encrypted"
    return f"user space, encrypted; within --trusted-subnets, unencrypted fast path ({trusted})"


def _describe_feature(
    feature: KernelFeature, is_available: bool | None, driver: str | None
) -> FeatureReport:
    advice, command = feature.remedy if is_available is False else ("", "")
    if feature is kernel.OPENVSWITCH and advice and driver in ("vxlan", None):
        advice, command = _VXLAN_REPLACES, ""
    return {
        "id": feature.id,
        "name": feature.name,
        "available": is_available,
        "options": feature.options.split(),
        "modules": feature.modules.split(),
        "needed_for": feature.needed_for,
        "advice": advice,
        "command": command,
    }


def _choose_driver(states: _States, *, runs_switch: bool) -> str | None:
    """Return the driver that `--fastpath auto` selects, "user" for none, or None if unknown."""
    if states[kernel.VXLAN] is None:
        return None
    if not (states[kernel.VXLAN] and states[kernel.PACKET]):
        return "user"
    if states[kernel.OPENVSWITCH] and runs_switch:
        return "ovs"
    if _run_probe(lambda: IngressFilter(_PEER, vni=1, port=MIN_PORT)):
        return "vxlan"
    return "odp" if states[kernel.OPENVSWITCH] else "user"


def _enter_new_namespace() -> bool:
    """Move the process to a new network namespace; return False if that is not permitted."""
    uid = os.geteuid()
    with contextlib.suppress(OSError):
        try:
            os.unshare(os.CLONE_NEWNET)
        except OSError:
            os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNET)
            # `nft` keeps the capabilities only as the namespace's root.
            Path("/proc/self/uid_map").write_text(f"0 {uid} 1", encoding="ascii")
        links.set_link(_LOOPBACK_INDEX, up=True)
        return True
    return False


def _run_probe(probe: Callable[[], object]) -> bool | None:
    """Return whether a probe succeeds, or None if it is not permitted."""
    try:
        probe()
    except (MeshError, OSError) as error:
        return None if isinstance(error.__cause__ or error, PermissionError) else False
    return True


_PROBES: dict[KernelFeature, Callable[[], object]] = {
    kernel.TUN: lambda: Tap("tap", _PEER, DEFAULT_OVERLAY_MTU).close(),
    kernel.BRIDGE: lambda: links.create_bridge(
        "br", links.generate_port_mac(), DEFAULT_OVERLAY_MTU
    ),
    kernel.VETH: lambda: links.create_veth_pair("port", "inner"),
    kernel.NFTABLES: nftables.read_generation,
    kernel.CTNETLINK: lambda: conntrack.list_translations(1),
    kernel.ESP: lambda: ipsec.probe("127.0.0.1"),
    kernel.ESP6: lambda: ipsec.probe("::1"),
    kernel.VXLAN: lambda: links.create_vxlan("vx", vni=1, port=MIN_PORT, ipv6=False),
    kernel.TC: lambda: add_oversize_filter(
        _LOOPBACK_INDEX, _LOOPBACK_INDEX, DEFAULT_OVERLAY_MTU, ignore_df=False
    ),
    kernel.POLICY_ROUTING: lambda: reconcile_rule(socket.AF_INET, wanted=True),
    kernel.SOCK_DIAG: lambda: [sock_diag.dump(socket.AF_INET, each) for each in ("tcp", "udp")],
}


def _read_nft_version() -> str | None:
    """Return the version of `nft`, which is empty if it does not tell, or None without `nft`."""
    try:
        return "".join(re.findall(r"\d+(?:\.\d+)+", run_program("nft", "--version"))[:1])
    except MeshError:  # It opens an nfnetlink socket first.
        return ""
    except OSError:
        return None


def _parse_version(text: str) -> list[int]:
    return [int(number) for number in text.split(".")]


def _read_neighbour_limits() -> dict[str, int]:
    limits = {}
    for version in (4, 6):
        with contextlib.suppress(OSError):  # The kernel may lack IPv6.
            name = f"net.ipv{version}.neigh.default.gc_thresh3"
            limits[name] = read_neighbour_table(version).limit
    return limits


def _list_modules() -> set[str]:
    with contextlib.suppress(OSError):  # The kernel has no loadable modules.
        return {line.split()[0] for line in kernel.MODULES.read_text(encoding="ascii").splitlines()}
    return set()
