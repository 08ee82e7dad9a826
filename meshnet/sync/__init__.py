"""The blocking API, which any thread may call (docs/guides/library.md).

`Mesh` offers maps, channels, messages and RPC, and `join` offers sockets on the overlay. Each runs
its asynchronous counterpart on an event loop in a background thread, and raises its exceptions.
"""

from meshnet.sync.mesh import Channel, ExpiringMap, Map, Mesh, Subscription
from meshnet.sync.overlay import Overlay, join
from meshnet.sync.portal import Portal

__all__ = ["Channel", "ExpiringMap", "Map", "Mesh", "Overlay", "Portal", "Subscription", "join"]
