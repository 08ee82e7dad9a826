"""A feature that makes its node ignore its eviction, and keep its keys and its kernel state.

The roster never accepts an eviction. After ``POST /v1/freeze``, the engine also ignores its timers,
and its links except TCP tunnels, so that it keeps forwarding frames and answering probes.
``POST /v1/hand-over`` starts a takeover that no successor completes.
"""

import math
from contextlib import nullcontext

from meshnet.core.engine.engine import Engine
from meshnet.core.fastpath.manager import FastPaths
from meshnet.core.roster.rules import Roster
from meshnet.feature import Feature, Parts
from meshnet.wire.roster import Eviction

_merge, _receive_link_bytes = Roster.merge, Engine.receive_link_bytes


def _merge_without_evictions(roster, records):
    return _merge(roster, [each for each in records if not isinstance(each.body, Eviction)])


def _receive_only_tunnels(engine, link_id, data, now):
    if any(tunnel.link.id == link_id for tunnel in engine.tunnels.by_peer.values()):
        _receive_link_bytes(engine, link_id, data, now)


async def _freeze(_request):
    Engine.receive_link_bytes = _receive_only_tunnels
    for name in ("link_ended", "handle_timer", "next_deadline"):
        setattr(Engine, name, lambda *_: None)
    FastPaths.next_deadline = lambda _: math.inf
    return {}


def _run(node):
    async def hand_over(_request):
        return {"tunnels": len((await node.mesh.hand_over_fast_path()).tunnels)}

    routes = {("POST", "/v1/freeze"): _freeze, ("POST", "/v1/hand-over"): hand_over}
    return nullcontext(Parts(routes=routes))


Roster.merge = _merge_without_evictions
FEATURE = Feature("stubborn", _run)
