"""Implements the CNI commands on top of the API that `meshnet attach` uses."""

from __future__ import annotations

import contextlib
import errno
import re
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from meshnet.client import Client
from meshnet.containers.interface_key import InterfaceKey
from meshnet.containers.plugin_common import (
    AttachResult,
    attach_interface,
    create_client,
    detach_ports,
    print_warnings,
    wait_for_node,
)
from meshnet.containers.veth import get_link, open_veth, translate_errors
from meshnet.errors import ApiError, ConfigError, MeshError
from meshnet.features.cni import PROGRAM
from meshnet.features.cni import protocol as cni
from meshnet.features.cni.options import NetworkOptions
from meshnet.features.cni.outage import record_outage, record_presence
from meshnet.features.cni.protocol import CniError, Invocation
from meshnet.linux.attachments import find_attachments
from meshnet.linux.links import list_links
from meshnet.linux.netns import NetworkNamespace
lazy from meshnet.containers.container_dns import set_dns_server
lazy from meshnet.containers.targets import Target
lazy from meshnet.linux.shaping import limit_rate

# containerd calls STATUS every 5 s, without a timeout of its own.
_STATUS_TIMEOUT_S = 0.7
# A failed STATUS makes a Kubernetes node NotReady, which a restart of meshnet's pod must not do.
# After a reboot there is no grace period, so the kubelet starts no sandbox before the node runs.
_POD_NETWORK_GRACE_S = 60.0
# Longer than a pod takes to restart, and well below the kubelet's timeout of 2 minutes.
_POD_NETWORK_WAIT_S = 30.0
_RETRY_S = 0.1
_RESTART_CODES = ("no_node", "no_answer", "busy", "unknown_route")
_CODES = {
    "address_in_use": cni.IN_USE,
    "bad_request": cni.INVALID_CONFIG,
    "not_yours": cni.IO_FAILURE,
}


def dispatch(call: Invocation) -> object:
    """Execute a CNI command and return its result, or None if it has none. Raises CniError."""
    key = InterfaceKey("cni", call.network, call.container, call.interface)
    try:
        return _COMMANDS[call.command](call, key, create_client(call.config))
    except ApiError as error:  # Unlisted codes are transient: no node, or no free address.
        raise CniError(_CODES.get(error.code, cni.TRY_AGAIN_LATER), str(error)) from None
    except ConfigError as error:
        raise CniError(cni.INVALID_CONFIG, str(error)) from None
    except MeshError as error:
        raise CniError(cni.IO_FAILURE, str(error)) from None


def _find_namespace(call: Invocation) -> Path:
    if not (path := Path(call.namespace)).exists():
        raise CniError(
            cni.UNKNOWN_CONTAINER, f"CNI_NETNS {path} not found: has the container exited?"
        )
    return path


def _add(call: Invocation, key: InterfaceKey, client: Client) -> object:
    mappings, options = cni.get_port_mappings(call), NetworkOptions(call)
    print_warnings(PROGRAM, options.warnings)
    params: dict[str, object] = {
        "addresses": options.addresses,
        "pools": options.pools,
        "subnets": cni.get_subnets(call),
        "own_names": cni.get_names(call),
        "hostname": cni.get_hostname(call),
        "local_addresses": cni.get_other_addresses(call),
        "published": [] if cni.is_disabled(call, cni.PUBLISH_PORTS) else mappings,
        "dns": not (cni.is_pod_network(call) or cni.get_dns_override(call)),
    }
    if cni.is_disabled(call, cni.MULTICAST_ROUTE):
        params["multicast_route"] = False
    if not options.has_masquerade:
        params["masquerade"] = False
    namespace, mac = _find_namespace(call), cni.get_mac(call)

    def attach() -> AttachResult:
        labels = partial(cni.get_labels, call)
        return attach_interface(client, key, namespace, params, mac, mappings, options.link, labels)

    result = _retry_during_restart(attach, client) if cni.is_pod_network(call) else attach()
    if options.ingress_limit or options.egress_limit:
        try:
            _limit_bandwidth(key, namespace, options)
        except OSError as error:
            detach_ports(client, key.port)
            is_unsupported = error.errno == errno.ENOENT
            reason = (
                "the kernel lacks CONFIG_NET_SCH_TBF: modprobe sch_tbf"
                if is_unsupported
                else error.strerror
            )
            raise CniError(cni.IO_FAILURE, f"cannot limit the bandwidth: {reason}") from None
    print_warnings(PROGRAM, result.config["warnings"])
    # `ctr` identifies the namespace by process, and ignores the DNS settings in the result.
    process = re.fullmatch(r"/proc/(\d+)/ns/net", call.namespace)
    if process and (server := result.config["name_server"]):
        with contextlib.suppress(ConfigError):  # The file is shared with the host, or read-only.
            set_dns_server(Target.process(process[1]), server, result.config["domain"])
    return cni.build_result(call, key.port, result)


def _limit_bandwidth(key: InterfaceKey, namespace: Path, options: NetworkOptions) -> None:
    """Shape each direction at the veth end that transmits it. Raises OSError."""
    if options.ingress_limit:
        limit_rate(get_link(key.port), *options.ingress_limit)
    if options.egress_limit:
        with NetworkNamespace(namespace) as inside, inside.entered():
            limit_rate(get_link(key.interface), *options.egress_limit)


def _retry_during_restart(attach: Callable[[], AttachResult], client: Client) -> AttachResult:
    """Attach a pod, even if the node is missing for a while, or stops during the request."""
    deadline = time.monotonic() + _POD_NETWORK_WAIT_S
    while True:
        try:
            return attach()
        except ApiError as error:
            is_late = time.monotonic() >= deadline
            if is_late and error.code == "no_node":
                raise ApiError(_explain_missing_pod(client), error.code) from None
            if is_late or error.code not in _RESTART_CODES:
                raise
        time.sleep(_RETRY_S)


def _delete(_call: Invocation, key: InterfaceKey, client: Client) -> None:
    detach_ports(client, key.port)


def _check(call: Invocation, key: InterfaceKey, client: Client) -> None:
    added = cni.get_added_addresses(call)
    # CRI-O gets a pod's address through CHECK, so CHECK must succeed while the node restarts.
    node = None if cni.is_pod_network(call) else wait_for_node(client)
    with (
        translate_errors(f"check {call.container[:12]}", call.interface),
        open_veth(_find_namespace(call), node, key.port, call.interface) as veth,
    ):
        if not veth.exists or not veth.has_expected_peer:
            raise CniError(cni.CHECK_FAILED, f"{call.interface} is gone")
        if lost := set(added).difference(map(str, veth.addresses())):
            raise CniError(cni.CHECK_FAILED, f"{call.interface} has lost {', '.join(sorted(lost))}")
        port = get_link(key.port)
        is_bridged = port.master == get_link(node["bridge"]).index if node else bool(port.master)
        if not (port.is_up and port.has_carrier and is_bridged):
            raise CniError(cni.CHECK_FAILED, f"{call.interface} is down: see meshnet status")


def _status(call: Invocation, _key: InterfaceKey, client: Client) -> None:
    """Handle CNI STATUS. An error marks the host not ready, so a busy node counts as healthy."""
    try:
        node = wait_for_node(client, _STATUS_TIMEOUT_S)
    except ApiError as error:
        if error.code == "no_answer":
            node = {}
        elif not cni.is_pod_network(call):
            raise CniError(cni.LIMITED_CONNECTIVITY, str(error)) from None
        elif record_outage(client.path) >= _POD_NETWORK_GRACE_S:
            raise CniError(cni.LIMITED_CONNECTIVITY, _explain_missing_pod(client)) from None
        else:
            return
    except ConfigError as error:
        raise CniError(cni.NOT_AVAILABLE, str(error)) from None
    if cni.is_pod_network(call):
        record_presence(client.path)
    if reason := node.get("unready"):
        raise CniError(cni.LIMITED_CONNECTIVITY, reason)


def _explain_missing_pod(client: Client) -> str:
    return f"no meshnet node at {client.path}: check the log of the meshnet pod on this node"


def _collect_garbage(call: Invocation, key: InterfaceKey, client: Client) -> None:
    attachments = cni.get_valid_attachments(call)
    valid = {InterfaceKey(key.plugin, key.network, *each).port for each in attachments}
    with translate_errors("list the ports"):
        ports = find_attachments(list_links()).items()
    ours = {link.name for link, each in ports if each.id.startswith(key.network_prefix)}
    detach_ports(client, *(ours - valid))


_COMMANDS: Mapping[str, Callable[[Invocation, InterfaceKey, Client], object]] = {
    "ADD": _add,
    "DEL": _delete,
    "CHECK": _check,
    "STATUS": _status,
    "GC": _collect_garbage,
}
