"""meshnet: a decentralised, encrypted layer-2 overlay network for hosts and containers.

The public names are imported lazily, so ``import meshnet`` is fast, and needs neither root nor
optional dependencies.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from meshnet import errors as errors
    from meshnet import events as events
    from meshnet import sync as sync
    from meshnet.aio.channel import Channel as Channel
    from meshnet.aio.config import MeshConfig as MeshConfig
    from meshnet.aio.expiring_map import ExpiringMap as ExpiringMap
    from meshnet.aio.members.commands import generate_recovery_key as generate_recovery_key
    from meshnet.aio.mesh import Mesh as Mesh
    from meshnet.aio.process.helper import HelperProcess as HelperProcess
    from meshnet.aio.shared_map import BYTES as BYTES
    from meshnet.aio.shared_map import JSON as JSON
    from meshnet.aio.shared_map import TEXT as TEXT
    from meshnet.aio.shared_map import Codec as Codec
    from meshnet.aio.shared_map import Map as Map
    from meshnet.features.ipam.addresses import Addresses as Addresses
    from meshnet.features.policy.native.policies import Policies as Policies
    from meshnet.features.programs.overlay import Overlay as Overlay
    from meshnet.features.programs.overlay import join as join
    from meshnet.features.routes.library import Routes as Routes
    from meshnet.features.services.library import Services as Services
    from meshnet.features.services.names import Names as Names
    from meshnet.ids import Endpoint as Endpoint
    from meshnet.ids import PeerName as PeerName
    from meshnet.store.state import FileState as FileState
    from meshnet.version import __version__ as __version__

_MODULE_BY_NAME = {
    "Addresses": "meshnet.features.ipam.addresses",
    "BYTES": "meshnet.aio.shared_map",
    "Channel": "meshnet.aio.channel",
    "Codec": "meshnet.aio.shared_map",
    "Endpoint": "meshnet.ids",
    "ExpiringMap": "meshnet.aio.expiring_map",
    "FileState": "meshnet.store.state",
    "HelperProcess": "meshnet.aio.process.helper",
    "JSON": "meshnet.aio.shared_map",
    "Map": "meshnet.aio.shared_map",
    "Mesh": "meshnet.aio.mesh",
    "MeshConfig": "meshnet.aio.config",
    "Names": "meshnet.features.services.names",
    "Overlay": "meshnet.features.programs.overlay",
    "PeerName": "meshnet.ids",
    "Policies": "meshnet.features.policy.native.policies",
    "Routes": "meshnet.features.routes.library",
    "Services": "meshnet.features.services.library",
    "TEXT": "meshnet.aio.shared_map",
    "__version__": "meshnet.version",
    "errors": "meshnet.errors",
    "events": "meshnet.events",
    "generate_recovery_key": "meshnet.aio.members.commands",
    "join": "meshnet.features.programs.overlay",
    "sync": "meshnet.sync",
}

__all__ = [
    "BYTES",
    "JSON",
    "TEXT",
    "Addresses",
    "Channel",
    "Codec",
    "Endpoint",
    "ExpiringMap",
    "FileState",
    "HelperProcess",
    "Map",
    "Mesh",
    "MeshConfig",
    "Names",
    "Overlay",
    "PeerName",
    "Policies",
    "Routes",
    "Services",
    "__version__",
    "errors",
    "events",
    "generate_recovery_key",
    "join",
    "sync",
]


def __getattr__(name: str) -> object:
    if name not in _MODULE_BY_NAME:
        raise AttributeError(f"module 'meshnet' has no attribute {name!r}")
    import importlib

    module = importlib.import_module(_MODULE_BY_NAME[name])
    return module if name in ("errors", "events", "sync") else getattr(module, name)


def __dir__() -> list[str]:
    return sorted(__all__)
