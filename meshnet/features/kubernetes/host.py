"""Prepares a Kubernetes node's host for pods, and reports what conflicts with the pod network."""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from meshnet.feature import Node
from meshnet.features.cni import ERROR_FILE, get_conflist_name, list_configurations, uses_plugin
from meshnet.features.firewall import provide_firewall
from meshnet.features.kubernetes import CNI_CONF_DIR, FEATURE
from meshnet.features.kubernetes.leftovers import find_leftovers
from meshnet.linux import kernel, weave
from meshnet.linux.bridge import is_node_device
from meshnet.linux.firewall.service_rules import build_service_ruleset
from meshnet.linux.links import list_links
from meshnet.settings.pod import POD_DIR
from meshnet.troubles import Trouble

_WEAVE_CONFIGURATIONS = ("10-weave.conflist", "10-weave.conf")
_DELETE_WEAVE = "kubectl -n kube-system delete daemonset weave-net"
# The launcher replaces a damaged copy of the plugin at its second attempt.
_REPAIR_GRACE_S = 10.0


async def prepare_host(node: Node) -> None:
    """Declare the firewall state for Services, and register the host's health checks.

    Call this while the feature starts, so that a restart never removes that state.
    """
    if pod_dir := node.settings[POD_DIR]:
        node.mesh.troubles.follow("kubernetes.host.plugin", lambda: find_plugin_troubles(pod_dir))
    if not node.mesh.interface:
        return
    firewall = await node.shared(provide_firewall).start()
    firewall.declare(FEATURE.name, build_service_ruleset)

    def find_module_troubles() -> Iterator[Trouble]:
        if reason := firewall.br_netfilter_error:
            text = f"pods cannot reach Services, and no pod can start, as {reason}"
            advice, command = kernel.BR_NETFILTER.remedy
            yield Trouble("kubernetes-br-netfilter", text, advice=advice, command=command)

    conf_dir, overlay, troubles = (
        node.settings[CNI_CONF_DIR],
        node.mesh.interface,
        node.mesh.troubles,
    )
    troubles.follow("kubernetes.host.module", find_module_troubles)
    troubles.follow("kubernetes.host", lambda: find_conflicts(conf_dir, overlay), in_thread=True)


def find_conflicts(conf_dir: Path, overlay: str = "") -> list[Trouble]:
    """Return the troubles about other pod networks' devices, routes and CNI configurations.

    ``overlay`` is the node's device. Without it, Flannel's and Calico's leftovers are not sought.
    """
    configurations, devices, leftovers = [], [], []
    with contextlib.suppress(OSError):  # The node may not see the runtime's directory.
        configurations = list_configurations(conf_dir)
    with contextlib.suppress(OSError):  # The next check retries.
        devices = [name for name in weave.list_devices() if name != overlay]
        leftovers = list(find_leftovers(overlay, configurations)) if overlay else []
    weave_files = [path for path in configurations if path.name in _WEAVE_CONFIGURATIONS]
    troubles = [_build_weave_trouble(devices, weave_files)] if devices or weave_files else []
    troubles += (each.build_trouble() for each in leftovers)
    reported = {path for each in leftovers for path in each.files}
    earlier = [p for p in configurations if p.name < get_conflist_name() and p not in reported]
    if earlier and not uses_plugin(earlier[0]):
        text = f"new pods do not use meshnet, as the container runtime prefers {earlier[0]}"
        advice = "Uninstall the other pod network, move its configuration away on the host, and "
        advice += "recreate this node's pods."
        moves = (shlex.join(["mv", str(path), f"{path}.disabled"]) for path in earlier)
        troubles.append(
            Trouble("kubernetes-cni-shadowed", text, advice=advice, command=" && ".join(moves))
        )
    return troubles


def find_running_weave(port: int) -> Trouble | None:
    """Return a trouble if Weave Net holds the TCP ``port``, so that no node can start."""
    with contextlib.suppress(OSError):  # The node's start then reports the conflict.
        if not weave.may_hold_port(port):
            return None
        # During an update, the previous node holds the port.
        if not any(is_node_device(link) and link.is_open_tap for link in list_links()):
            text = (
                f"meshnet cannot start, as Weave Net still runs on this node and holds port {port}"
            )
            advice = "meshnet starts once Weave Net has left this node. To move one node at a "
            advice += f"time, follow {weave.GUIDE}. The command stops all traffic of Weave Net."
            return Trouble("kubernetes-weave-running", text, advice=advice, command=_DELETE_WEAVE)
    return None


def _build_weave_trouble(devices: Sequence[str], files: Sequence[Path]) -> Trouble:
    text = f"Weave Net has left {', '.join([*devices, *map(str, files)])} on this node"
    if weave.BRIDGE in devices:
        text += ", and its bridge may capture the traffic to pods"
    advice = f"If Weave Net still runs or has pods on this node, follow {weave.GUIDE}. "
    advice += "Otherwise run the command on the host."
    commands = [shlex.join(["rm", str(path)]) for path in files]
    commands += (f"ip link delete {name}" for name in devices)
    # Its rules would masquerade the clients of NodePorts. The host may use another backend.
    advice += " Then run `iptables -t nat -F WEAVE` there, or reboot the node."
    return Trouble("kubernetes-weave-leftovers", text, advice=advice, command=" && ".join(commands))


def find_plugin_troubles(pod_dir: Path) -> Iterator[Trouble]:
    """Yield what the pod's launcher could not repair in the CNI directories."""
    with contextlib.suppress(OSError):  # The launcher has not installed the plugin yet.
        if reason := (pod_dir / ERROR_FILE).read_text(errors="replace"):
            text = f"new pods may not start: {reason}"
            yield Trouble("kubernetes-cni-broken", text, lasts_s=_REPAIR_GRACE_S)
