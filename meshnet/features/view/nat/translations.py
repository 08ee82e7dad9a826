"""Finds the flows whose clients connect to a VIP, by means of the host's conntrack table.

Packet samples carry the backend's address, because the client's host translates before it bridges.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable
from ipaddress import ip_address
from typing import TYPE_CHECKING, NoReturn

from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively
from meshnet.feature import Node
from meshnet.features.endpoints.catalog import get_catalog
from meshnet.features.kubernetes import NODE_NAME
from meshnet.features.view.facts import TranslationFact
from meshnet.features.view.record import MAX_FLOWS, Record
from meshnet.features.view.series import STEP_S, compute_step

if TYPE_CHECKING:
    from meshnet.linux.firewall.conntrack import Translation

_PROTOCOLS = {6: "tcp", 17: "udp"}
_MAX_TRANSLATIONS = 16 * MAX_FLOWS
# The recorder adds flows at the end of each step.
_STEP_DELAY_S = 0.25
# While watched, known flows are checked again, as their clients may have switched to a VIP.
_RECHECK_INTERVAL_S = 20.0
# The share of a core that the dumps may use. One takes 15 ms, and 3 ms per 1,000 DNAT entries.
_WATCHED_CPU_SHARE = 0.005
_UNWATCHED_CPU_SHARE = 0.001


async def follow_translations(
    node: Node, record: Record, is_watched: Callable[[], bool]
) -> NoReturn:
    """Keep a `TranslationFact` for each translated flow, for as long as the record has the flow.

    A new flow is looked up even while no view is open, because its conntrack entries may expire
    long before the flow does.
    """
    # Only a node that serves a view knows the ClusterIPs, so the model filters those.
    is_kubernetes = bool(node.settings[NODE_NAME])
    vips = get_catalog(node.mesh).packed_addresses
    facts: dict[str, TranslationFact] = {}
    checked: set[str] = set()
    dumped_at, cost_s = -math.inf, 0.0
    while True:
        await asyncio.sleep((compute_step(clock.now()) + 1) * STEP_S + _STEP_DELAY_S - clock.now())
        for flow in facts.keys() - record.flows.keys():
            del facts[flow]
            record.facts.put(f"translation/{flow}", None, clock.now())
        checked.intersection_update(record.flows)
        elapsed_s = clock.now() - dumped_at
        is_due = len(checked) < len(record.flows) or (
            is_watched() and checked and elapsed_s > _RECHECK_INTERVAL_S
        )
        share = _WATCHED_CPU_SHARE if is_watched() else _UNWATCHED_CPU_SHARE
        if not (is_due and (is_kubernetes or vips) and cost_s <= share * elapsed_s):
            continue
        checked, dumped_at = set(record.flows), clock.now()
        wanted = None if is_kubernetes else frozenset(vips)
        found, cost_s = await asyncio.to_thread(_dump, checked, wanted)
        async for flow, candidates in iter_cooperatively(found.items()):
            # A client may reach one backend through several VIPs. The first keeps the flow.
            if facts.get(flow) not in candidates:
                facts[flow] = min(candidates, key=lambda each: (each.vip, each.port))
                record.facts.put(f"translation/{flow}", facts[flow], clock.now())


def match_flows(
    translations: Iterable[Translation], flows: Container[str]
) -> dict[str, list[TranslationFact]]:
    """Return the possible facts of each of the ``flows`` that is translated."""
    found = defaultdict(list)
    for each in translations:
        protocol, backend = _PROTOCOLS.get(each.protocol), ip_address(each.backend)
        # A routed packet enters the bridge after SNAT, and a bridged one is sampled before it.
        for client in {each.client, each.masquerade}:
            if (flow := f"{protocol} {ip_address(client)} {backend} {each.backend_port}") in flows:
                vip = str(ip_address(each.destination))
                found[flow].append(TranslationFact(flow, vip, each.port))
    return found


def _dump(
    flows: Collection[str], vips: Container[bytes] | None
) -> tuple[dict[str, list[TranslationFact]], float]:
    """Return the possible facts by flow, and the CPU time that the look-up took."""
    from meshnet.linux.firewall.conntrack import list_translations

    started_at, found = time.thread_time(), {}
    with contextlib.suppress(OSError):  # Without ctnetlink, flows are drawn to their backends.
        translations = list_translations(_MAX_TRANSLATIONS)
        found = match_flows(
            (each for each in translations if vips is None or each.destination in vips), flows
        )
    return found, time.thread_time() - started_at
