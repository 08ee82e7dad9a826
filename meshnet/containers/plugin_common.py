"""Code shared by the CNI and netavark plugins, which a container runtime executes.

Port names derive from the runtime's identifiers, so the plugins are stateless. They can detach a
container without its namespace or the node, which releases any address that has no port.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from meshnet.client import Client
from meshnet.containers.address_spec import DEFAULT_LINK_OPTIONS, InterfaceConfig, LinkOptions
from meshnet.containers.interface_key import InterfaceKey
from meshnet.containers.veth import get_link, open_veth, remove_port, translate_errors
from meshnet.errors import ApiError, ConfigError, shorten

# Long enough for a node to restart during an upgrade; podman does not retry.
WAIT_FOR_NODE_S = 10.0
_RETRY_S = 0.1
_NOTIFY_TIMEOUT_S = 1.0
# A runtime logs a plugin's warnings each time it starts a container.
_MAX_WARNINGS = 20


class AttachResult(NamedTuple):
    """The result of attaching a container. ``macs`` belong to the bridge and both veth ends."""

    config: InterfaceConfig
    bridge: str
    macs: tuple[str, ...]


def create_client(options: Mapping[str, Any]) -> Client:
    """Return a node API client for the container network's ``api`` option, or the default."""
    if "\0" in (path := options.get("api") or ""):
        raise ConfigError("invalid option api: expected the path of the node's socket")
    return Client(Path(path) if path else None)


def print_warnings(program: str, warnings: Sequence[str]) -> None:
    """Write a plugin's warnings to standard error, which the runtime shows or logs."""
    for warning in warnings[:_MAX_WARNINGS]:
        sys.stderr.write(f"{program}: warning: {shorten(warning)}\n")
    if (hidden := len(warnings) - _MAX_WARNINGS) > 0:
        sys.stderr.write(f"{program}: warning: {hidden} more warnings are not shown\n")


def wait_for_node(client: Client, wait_s: float = WAIT_FOR_NODE_S) -> Mapping[str, Any]:
    """Poll the node until it responds. Raises ApiError, or ConfigError if it has no bridge."""
    deadline = time.monotonic() + wait_s
    while True:
        try:
            node: Mapping[str, Any] = client.call("GET", "/v1/attach", timeout_s=wait_s)
        except ApiError as error:
            timed_out = time.monotonic() + _RETRY_S > deadline
            if timed_out and error.code == "no_node":  # The default advice is for the CLI.
                raise ApiError(f"no meshnet node at {client.path}: start it", error.code) from None
            if timed_out or error.code == "not_yours":
                raise
            time.sleep(_RETRY_S)
        else:
            if node["refusal"]:
                raise ConfigError(node["refusal"])
            return node


def attach_interface(
    client: Client,
    key: InterfaceKey,
    namespace: Path,
    params: Mapping[str, object],
    mac: str = "",
    host_ports: Sequence[Mapping[str, Any]] = (),
    options: LinkOptions = DEFAULT_LINK_OPTIONS,
    get_labels: Callable[[Sequence[str]], Mapping[str, str]] | None = None,
) -> AttachResult:
    """Attach a container interface to the mesh. ``params`` go into ``POST /v1/attach``.

    ``host_ports`` are the port mappings that the node or a chained plugin will publish, in the
    format of that request. ``get_labels`` receives the label keys that policies name. Raises
    MeshError on failure, after removing anything newly created.
    """
    node = wait_for_node(client)
    if reason := node.get("unready"):
        raise ApiError(reason, "unready")
    if node.get("routes_ipv6"):
        options = options.replaced(has_ipv6=True)
    with (
        translate_errors(f"attach {key.container[:12]}", key.interface),
        open_veth(namespace, node, key.port, key.interface) as veth,
    ):
        if host_ports:
            from meshnet.containers.host_ports import check_host_ports

            check_host_ports(host_ports, key.container, node)
        if veth.exists and not veth.has_expected_peer:  # Stale: the runtime never tore it down.
            veth.remove()
        body = {"id": key.id, "target": "", "takes_dns": True, "network": key.network, **params}
        if get_labels is not None:
            body["labels"] = get_labels(node.get("label_keys", ()))
        is_new, config = not veth.exists, veth.connect(client, body, _parse_mac(mac), options)
        if host_ports and is_new and config["name_server"]:
            try:  # The node's DNS server may have started for this container.
                check_host_ports(host_ports, key.container, node)
            except ConfigError:
                veth.remove()
                raise
        # podman writes /etc/hosts after the plugin has run, with an entry for each network.
        if params.get("hostname") == key.container[:12] and veth.has_other_network():
            config["warnings"].append(
                "inside the container, its host name may resolve to its address on another "
                "network: run it with --no-hosts if it announces that address to the mesh"
            )
        ends = get_link(node["bridge"]), get_link(veth.port), veth.inner()
        return AttachResult(config, node["bridge"], tuple(each.mac.hex(":") for each in ends))


def detach_ports(client: Client, *ports: str) -> None:
    """Delete container ports, ignoring any that are already gone. Raises TapError on failure."""
    with translate_errors("detach the container"):
        for port in ports:
            remove_port(port)
    with contextlib.suppress(ApiError):  # Notify the node, so that it frees the addresses now.
        for port in ports:
            client.call("POST", "/v1/detach", {"port": port}, timeout_s=_NOTIFY_TIMEOUT_S)


def _parse_mac(text: str) -> bytes | None:
    if not text:
        return None
    with contextlib.suppress(ValueError):
        mac = bytes.fromhex(text.replace(":", "").replace("-", ""))
        if len(mac) == 6 and any(mac) and not mac[0] & 1:
            return mac
    raise ConfigError(f"invalid unicast MAC address {text!r}: use one such as 02:11:22:33:44:55")
