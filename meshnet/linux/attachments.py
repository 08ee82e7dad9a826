"""Container attachment records, stored in the alias of each container's bridge port.

A node cannot enter a container, so the container's configuration is stored as JSON in the port's
alias (see `ip link`). It lasts exactly as long as the container's network, regardless of the node
and its disk.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Sequence
from ipaddress import ip_address, ip_interface
from pathlib import Path
from typing import NewType

from meshnet.ids import Address, Interface
from meshnet.linux.links import VETH, Link, list_links
from meshnet.linux.netns import LOCK_DIR
from meshnet.values import Value

TARGETS_PATTERN = "*.targets"
"""The files in `LOCK_DIR` that list the targets of a shared port."""
PORT_PREFIX = "vethm"
"""The name prefix of container ports; network managers ignore ``veth*`` devices."""
# Linux's BR_MAX_PORTS, minus the reserved port number 0.
MAX_BRIDGE_PORTS = 1023
# Linux's IFALIASZ, minus the terminating NUL, which rtnetlink counts twice.
MAX_ALIAS_BYTES = 254
# Later releases read the aliases of earlier ones, so only append new fields.
_MARK = "meshnet "


AttachmentId = NewType("AttachmentId", str)
"""The id of an attachment, as stored in its port's alias. It is unique on its host."""


class Attachment(Value):
    """The network configuration of the container behind a bridge port.

    ``target`` identifies it to `meshnet attach`, and is empty if a container runtime attached it.
    ``since`` is wall-clock time. ``gateway`` and ``name_server`` hold the host's address if the
    container uses it as its default gateway or DNS server. ``route_claims`` names the routes that
    Docker added to this interface, and that the container's other interfaces must not repeat.
    ``is_shared`` is True once several targets in one network namespace have been attached.
    """

    id: AttachmentId
    target: str
    mac: bytes
    since: int
    addresses: tuple[Interface, ...] = ()
    gateway: Address | None = None
    name_server: Address | None = None
    route_claims: tuple[str, ...] = ()
    is_shared: bool = False


def pack_alias(attachment: Attachment) -> str:
    """Encode container network settings as an interface alias. Raises ValueError if too long."""
    a = attachment
    fields = [a.id, a.target, a.mac.hex(), a.since, a.addresses, a.gateway, a.name_server]
    fields += [a.route_claims] if a.route_claims or a.is_shared else []
    fields += [1] if a.is_shared else []
    alias = _MARK + json.dumps(fields, default=str, separators=(",", ":"))
    if len(alias) > MAX_ALIAS_BYTES:
        raise ValueError(
            f"name and addresses need {len(alias)} bytes, but an interface alias holds only "
            f"{MAX_ALIAS_BYTES}: use fewer addresses, or a process id instead of a long name"
        )
    return alias


def parse_alias(alias: str) -> Attachment | None:
    """Decode a container's network settings from an interface alias; return None for others."""
    if not alias.startswith(_MARK):
        return None
    try:
        id_, target, mac, since, addresses, gateway, *later = json.loads(alias.removeprefix(_MARK))
        return Attachment(
            AttachmentId(str(id_)),
            str(target),
            bytes.fromhex(mac),
            int(since),
            tuple(map(ip_interface, addresses)),
            ip_address(gateway) if gateway else None,
            ip_address(later[0]) if later and later[0] else None,
            tuple(map(str, later[1])) if len(later) > 1 else (),
            len(later) > 2 and bool(later[2]),
        )
    except ValueError, TypeError, OverflowError:
        return None


def write_shared_targets(port: str, targets: Sequence[str]) -> None:
    """Record the targets that share a port, for which its alias has no room; none deletes the file.

    The commands read this copy while no node runs. A rootless lab cannot write it.
    """
    path = _get_targets_path(port)
    with contextlib.suppress(OSError):
        if targets:
            path.touch(0o600)
            path.write_text(json.dumps(targets))
        else:
            path.unlink()


def read_shared_targets(port: str) -> list[str]:
    """Return the targets that `write_shared_targets` has recorded, or an empty list."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        return list(map(str, json.loads(_get_targets_path(port).read_bytes())))
    return []


def _get_targets_path(port: str) -> Path:
    return LOCK_DIR / TARGETS_PATTERN.replace("*", port)


def find_attachments(links: Iterable[Link]) -> dict[Link, Attachment]:
    """Return the containers' bridge ports among ``links``, each with its network settings."""
    return {
        link: attachment
        for link in links
        if link.kind == VETH and (attachment := parse_alias(link.alias)) is not None
    }


def list_bridge_attachments(bridge: str) -> dict[Link, Attachment]:
    """Return the named bridge's container ports, with their network settings. Raises OSError."""
    links = list_links() if bridge else []
    index = next((link.index for link in links if link.name == bridge), -1)
    return find_attachments(link for link in links if link.master == index)
