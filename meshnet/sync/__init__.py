"""The blocking API, which any thread may call (docs/guides/blocking.md).

`Mesh` offers channels and RPC, and `join` offers sockets on the overlay. Each runs its asynchronous
counterpart on an event loop in a background thread, and raises that counterpart's exceptions.
"""

from meshnet.sync.mesh import Channel, Mesh, Subscription
from meshnet.sync.overlay import Overlay, join
from meshnet.sync.portal import Portal

__all__ = ["Channel", "Mesh", "Overlay", "Portal", "Subscription", "join"]
