"""The file in which a node's router keeps its state across restarts (docs/internals/state.md)."""

from __future__ import annotations

import json
from collections.abc import Mapping
from ipaddress import ip_network
from pathlib import Path
from typing import NamedTuple

from meshnet.ids import Network, PeerName
from meshnet.store.record_file import parse_record_file, write_record_file


class StoredState(NamedTuple):
    """Each route's last gateway, the routes that this host serves, and `RouteClient.sites`."""

    gateways: Mapping[Network, PeerName]
    served: frozenset[Network]
    sites: Mapping[Network, Network]


def read_state(path: Path) -> StoredState:
    """Return the stored state, which is empty if the file is missing or damaged."""
    try:
        fields = json.loads(parse_record_file(path.read_bytes()))
        return StoredState(
            {ip_network(key): PeerName.parse(each) for key, each in fields["gateways"].items()},
            frozenset(map(ip_network, fields["specific"])),
            {ip_network(key): ip_network(lan) for key, lan in fields.get("sites", {}).items()},
        )
    except OSError, ValueError:
        return StoredState({}, frozenset(), {})


def write_state(path: Path, state: StoredState) -> None:
    """Store the state, or delete the file if it is empty. Raises OSError."""
    fields = {
        "gateways": {str(prefix): str(peer) for prefix, peer in state.gateways.items()},
        # The format has an object here, of which readers use only the keys.
        "specific": dict.fromkeys(sorted(map(str, state.served)), 0),
        "sites": {str(prefix): str(lan) for prefix, lan in state.sites.items()},
    }
    if any(fields.values()):
        write_record_file(path, json.dumps(fields).encode())
    else:
        path.unlink(missing_ok=True)
