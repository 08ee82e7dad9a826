"""Implements `meshnet attach` and `detach`: resolve the target, then set up its veth and DNS."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from meshnet.client import Client
from meshnet.containers import container_dns
from meshnet.containers.address_spec import InterfaceConfig
from meshnet.containers.targets import Target, find_target
from meshnet.containers.veth import INTERFACE, VethPair, open_veth, translate_errors
from meshnet.errors import ApiError, ConfigError
from meshnet.features.dns import WELL_KNOWN_ADDRESS
from meshnet.linux.attachments import read_shared_targets, write_shared_targets


class _Membership(NamedTuple):
    """A target's place among those that are attached in its network namespace."""

    member: str
    """The text by which the target itself is attached, or empty."""
    sharers: dict[str, Target]
    """The other attached targets that still run there, by their text."""
    is_shared: bool = False


def attach(
    client: Client,
    text: str,
    addresses: Sequence[str],
    names: Sequence[str],
    *,
    port: str = "",
    dns: bool | None = None,
    multicast_route: bool | None = None,
) -> dict[str, Any]:
    """Attach the container or namespace ``text`` to the mesh, and return the command's output.

    With ``port``, proceed only if the target is already attached to that port. Raises MeshError on
    failure, after removing any newly created veth pair.
    """
    node = client.call("GET", "/v1/attach")
    if node["refusal"]:
        raise ConfigError(node["refusal"])
    with _open_target(text, node, "attach") as (target, veth):
        if port and (port != veth.port or not veth.exists):
            raise ConfigError(f"{text} is not attached to {port}")
        container_dns.restore_deleted_namespaces()
        dns_blocker = container_dns.find_edit_blocker(target)
        body = {"addresses": addresses, "names": names, "dns": dns, "takes_dns": not dns_blocker}
        if multicast_route is not None:
            body["multicast_route"] = multicast_route
        member, sharers, is_shared = _find_membership(client, veth, target)
        body |= {"member": member, "sharers": list(sharers)}
        config = veth.connect(client, body | _describe_target(target))
        targets = [*sharers, member or target.text]
        write_shared_targets(veth.port, targets if sharers or is_shared else ())
        warnings = [*config["warnings"], *_configure_dns(target, config, dns_blocker)]
        warnings += _configure_hosts([target, *sharers.values()], config)
    return _build_result(text, config["addresses"]) | {"warnings": warnings}


def detach(client: Client, text: str, addresses: Sequence[str]) -> dict[str, Any]:
    """Remove a container's addresses, detaching it if none are specified or none remain.

    The interface remains while other attached targets share the network namespace. Detaching a
    target also works without a node, which notices at its next start. Raises MeshError on failure.
    """
    try:
        node = client.call("GET", "/v1/attach")
    except ApiError as error:
        if addresses or error.code != "no_node":
            raise
        node = None
    with _open_target(text, node, "detach") as (target, veth):
        if not veth.exists:
            container_dns.restore_files(target)
            detached = node["gone"] | node.get("detached_namespaces", {}) if node else {}
            if not addresses and target.id in detached:  # A restart detached it.
                client.call("POST", "/v1/detach", {"port": veth.port, "id": target.id})
            return _build_result(text, [])
        member, sharers, is_shared = _find_membership(client if node else None, veth, target)
        # A namespace that is not itself a member stands for all members.
        if sharers and not addresses and (member or (is_shared and target.pid)):
            if node:
                client.call("POST", "/v1/detach", {"port": veth.port, "sharers": list(sharers)})
            write_shared_targets(veth.port, list(sharers))
            container_dns.restore_files(target, list(sharers.values()))
            warning = f"its network namespace stays attached for {', '.join(sharers)}"
            return _build_result(text, []) | {"warnings": [warning]}
        before, body = veth.addresses(), {"port": veth.port, "addresses": addresses}
        config: InterfaceConfig | None = client.call("POST", "/v1/detach", body) if node else None
        if config is not None and config["addresses"]:
            veth.configure(config)
            config["warnings"] += _configure_dns(target, config)
            config["warnings"] += _configure_hosts([target, *sharers.values()], config)
        else:
            veth.remove()
            write_shared_targets(veth.port, ())
            for each in (target, *sharers.values()):
                container_dns.restore_files(each)
        remaining = veth.addresses()
    removed = [str(address) for address in before if address not in remaining]
    return _build_result(text, removed) | {"warnings": config["warnings"] if config else []}


def _find_membership(client: Client | None, veth: VethPair, target: Target) -> _Membership:
    """Resolve the targets that use ``veth``. Raises ConfigError if that needs a stopped node."""
    if (attachment := veth.read_attachment()) is None:
        return _Membership("", {})
    texts = [attachment.target]
    if attachment.is_shared and client is not None:
        texts = client.call("GET", "/v1/attach", {"port": veth.port}).get("members", texts)
    elif attachment.is_shared:
        texts = read_shared_targets(veth.port)
        if not texts and target.pid:
            raise ConfigError(
                f"{target.text} shares its network namespace, and only the node knows with which "
                "containers: start the node"
            )
    elif client is None:
        return _Membership("", {})
    member, sharers = "", {}
    for text in texts:
        with contextlib.suppress(ConfigError, OSError):  # The target has exited.
            found = target if text == target.text else find_target(text)
            if found.pid == target.pid:  # A container and its first process are the same target.
                member = text
            elif found.namespace.samefile(target.namespace):
                sharers[text] = found
    return _Membership(member, sharers, attachment.is_shared)


def _configure_hosts(targets: Sequence[Target], config: InterfaceConfig) -> list[str]:
    """Map each target's host name to the mesh addresses. Return a warning for each failure."""
    warnings = []
    for target in targets:
        try:
            container_dns.set_own_addresses(target, config["addresses"], targets)
        except ConfigError as error:
            warnings.append(
                f"inside {target.text}, its host name may not resolve to its mesh address, as "
                f"{error}: configure its applications with that address"
            )
    return warnings


def _configure_dns(target: Target, config: InterfaceConfig, dns_blocker: str = "") -> list[str]:
    """Update a container's resolv.conf. Return a warning if that fails, as it is not fatal."""
    server = config["name_server"]
    if not server:
        container_dns.restore_resolv_conf(target)
    elif not dns_blocker:
        try:
            container_dns.set_dns_server(target, server, config["domain"])
        except ConfigError as error:
            dns_blocker = str(error)
    if not (server and dns_blocker) or {server, str(WELL_KNOWN_ADDRESS)} & set(target.dns_servers):
        return []
    remedy = (
        f"run it with --dns {server}" if target.container else f"set its DNS server to {server}"
    )
    return [f"mesh names will not resolve, as {dns_blocker}: {remedy}"]


def _build_result(target: str, addresses: list[str]) -> dict[str, Any]:
    return {"target": target, "interface": INTERFACE, "addresses": addresses}


def _describe_target(target: Target) -> dict[str, object]:
    description = target.description
    return {
        "id": target.id,
        "target": target.text,
        "kind": target.kind,
        "own_names": [target.name],
        "container": target.container,
        "network": target.network,
        "image": description.image,
        "labels": dict(description.labels),
        "project": description.project,
        "hostname": description.hostname,
        "health": description.health,
        "local_addresses": target.local_addresses,
    }


@contextlib.contextmanager
def _open_target(
    text: str, node: Mapping[str, Any] | None, verb: str
) -> Iterator[tuple[Target, VethPair]]:
    with translate_errors(f"{verb} {text}"):
        target = find_target(text, node.get("label_keys", ()) if node else ())
        with open_veth(target.namespace, node, description=text) as veth:
            yield target, veth
