"""The routes and commands that lock a mesh, and that invite, list, evict and promote its members.

- Offers: nothing to other features.
- Needs: `ipam` for the address range in a join command; `kubernetes` for the setting that marks a
  Kubernetes node.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, nullcontext

from meshnet.feature import Feature, Lazy, LazyList, Node, Parts, bind_routes

TIMEOUT_S = 600.0
"""The timeout of a POST route. A round of RPCs to 1,000 unresponsive members takes a minute, a lock
makes two rounds, and an eviction also runs the removal hooks for each host."""

_POST_ROUTES = ("check", "lock", "invite", "evict", "promote")
_ROUTES = {
    ("GET", "/v1/members"): Lazy(f"{__name__}.api:list_members"),
    **{("POST", f"/v1/members/{name}"): Lazy(f"{__name__}.api:{name}") for name in _POST_ROUTES},
}
_COMMANDS = ("lock", "invite", "members", "evict", "promote")


def _run(node: Node) -> AbstractAsyncContextManager[Parts]:
    return nullcontext(Parts(routes=bind_routes(_ROUTES, node)))


FEATURE = Feature(
    "members", _run, commands=LazyList(*(f"{__name__}.commands:{name}" for name in _COMMANDS))
)
