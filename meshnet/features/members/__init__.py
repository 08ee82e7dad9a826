"""The routes and commands that lock a mesh, and that invite, list, evict and promote its members.

- Offers: nothing to other features.
- Needs: `dns`, `firewall` and `ipam` for the accepted domains and routes and the address range in a
  join command; `kubernetes` for the setting that marks a Kubernetes node.
"""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, nullcontext

from meshnet.feature import Feature, Lazy, LazyList, Node, Parts, bind_routes

TIMEOUT_S = 600.0
"""The timeout of a POST route. A round of RPCs to 1,000 unresponsive members takes a minute, a lock
makes two rounds, and an eviction also runs the removal hooks for each host."""

_ROUTES = {
    ("GET", "/v1/members"): Lazy("meshnet.features.members.api:list_members"),
    ("POST", "/v1/members/check"): Lazy("meshnet.features.members.api:check"),
    ("POST", "/v1/members/lock"): Lazy("meshnet.features.members.api:lock"),
    ("POST", "/v1/members/invite"): Lazy("meshnet.features.members.api:invite"),
    ("POST", "/v1/members/evict"): Lazy("meshnet.features.members.api:evict"),
    ("POST", "/v1/members/promote"): Lazy("meshnet.features.members.api:promote"),
}
_COMMANDS = LazyList(
    "meshnet.features.members.commands:lock",
    "meshnet.features.members.commands:invite",
    "meshnet.features.members.commands:members",
    "meshnet.features.members.commands:evict",
    "meshnet.features.members.commands:promote",
)


def _run(node: Node) -> AbstractAsyncContextManager[Parts]:
    return nullcontext(Parts(routes=bind_routes(_ROUTES, node)))


FEATURE = Feature("members", _run, commands=_COMMANDS)
