"""Records the connections to VIPs: conntrack's translations, and the balancer's rejections.

Packet samples carry the backend's address, because the client's host translates before it bridges.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator
from ipaddress import ip_address
from itertools import chain
from socket import IPPROTO_TCP
from typing import NoReturn

from meshnet._util.ticks import compute_tick_delay
from meshnet.aio import clock
from meshnet.aio.tasks import iter_cooperatively, wait_readable
from meshnet.errors import reason_of
from meshnet.feature import Node
from meshnet.features.endpoints import get_catalog
from meshnet.features.kubernetes import NODE_NAME
from meshnet.features.services import provide_balancer
from meshnet.features.view.facts import TranslationFact
from meshnet.features.view.failure_log import NO_BACKEND, Failure, FailureLog
from meshnet.features.view.flow_meter import OUTSIDE
from meshnet.features.view.record import MAX_FLOWS, Record
from meshnet.features.view.series import STEP_S, compute_step
from meshnet.linux import kernel
from meshnet.troubles import Trouble
lazy from meshnet.linux.firewall.conntrack import RefusalMonitor, Translation, list_translations

_PROTOCOLS = {6: "tcp", 17: "udp"}
_MAX_TRANSLATIONS = 16 * MAX_FLOWS
# The recorder adds flows at the end of each step.
_STEP_DELAY_S = 0.25
# While watched, known flows are checked again, as their clients may have switched to a VIP.
_RECHECK_INTERVAL_S = 20.0
# The share of a core that the dumps may use. One takes 15 ms, and 3 ms per 1,000 DNAT entries.
_WATCHED_CPU_SHARE = 0.005
_UNWATCHED_CPU_SHARE = 0.001
# These bound the CPU time and the memory that a flood of refused connections can take.
_BATCH_DELAY_S, _WATCHED_BATCH_DELAY_S = 1.0, 0.25
_MAX_EVENTS_PER_BATCH = 64
_MAX_PENDING_REFUSALS = 256
# While unwatched, a failure reaches the log at the end of its step.
_PENDING_S = 2 * STEP_S
# Each attempt without ctnetlink makes the kernel run modprobe.
_RETRY_INTERVAL_S = 30.0
_TROUBLE_SOURCE = "view.conntrack"
_WATCHED_REJECTIONS_INTERVAL_S = 1.0


async def follow_vips(node: Node, record: Record, is_watched: Callable[[], bool]) -> None:
    """Record the translations and the rejections, until cancelled."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_follow_rejections(node, record.failures, is_watched))
        tasks.create_task(TranslationTracker(node, record, is_watched).run())


async def _follow_rejections(
    node: Node, log: FailureLog, is_watched: Callable[[], bool]
) -> NoReturn:
    """Add the balancer's rejections to ``log``, once the mesh has services.

    The model reports a rejection as `refused` if the service does not have that port.
    """
    balancer = await node.shared(provide_balancer).started()
    while True:
        rejections = await balancer.collect_rejections()
        async for (client, vip, protocol, port), count in iter_cooperatively(rejections.items()):
            log.add(Failure(NO_BACKEND, protocol, client or OUTSIDE, vip, port), count, clock.now())
        interval_s = _WATCHED_REJECTIONS_INTERVAL_S if is_watched() else STEP_S
        await asyncio.sleep(compute_tick_delay(interval_s, clock.now()))


class TranslationTracker:
    """Keeps a `TranslationFact` for each translated flow or failure that the record has."""

    def __init__(self, node: Node, record: Record, is_watched: Callable[[], bool]) -> None:
        self._troubles = node.mesh.troubles
        self._record = record
        self._is_watched = is_watched
        # Only a node that serves a view knows the ClusterIPs, so the model filters those.
        self._is_kubernetes = bool(node.settings[NODE_NAME])
        self._vips = get_catalog(node.mesh).packed_addresses
        self._facts: dict[str, TranslationFact] = {}
        self._pending: dict[str, tuple[TranslationFact, float]] = {}
        """The refused flows that the failure log does not have yet, with their expiry times."""
        self._checked: set[str] = set()
        self._dumped_at, self._cost_s = -math.inf, 0.0
        self._has_failed = False

    async def run(self) -> NoReturn:
        listener: asyncio.Task[None] | None = None
        try:
            while True:
                has_vips = bool(self._is_kubernetes or self._vips)
                if has_vips and (listener is None or listener.done()):
                    listener = asyncio.create_task(self._follow_refusals())
                elif not has_vips and listener is not None:
                    listener.cancel()
                    listener = None
                    self._troubles.tell(_TROUBLE_SOURCE, ())
                until = (compute_step(clock.now()) + 1) * STEP_S + _STEP_DELAY_S
                await asyncio.sleep(until - clock.now())
                self._expire()
                if (self._is_kubernetes or self._vips) and self._is_dump_due():
                    await self._look_up_flows()
        finally:
            if listener is not None:
                listener.cancel()

    def _expire(self) -> None:
        if unused := self._facts.keys() - self._record.flows.keys():
            for flow in unused.difference(each.flow for each in self._record.failures.rows):
                del self._facts[flow]
                self._record.facts.put(f"translation/{flow}", None, clock.now())
        self._checked.intersection_update(self._record.flows)

    def _is_dump_due(self) -> bool:
        """A new flow is due even while unwatched, as its entries may expire long before it does."""
        elapsed_s, is_watched = clock.now() - self._dumped_at, self._is_watched()
        if self._has_failed:
            return elapsed_s >= _RETRY_INTERVAL_S
        is_due = len(self._checked) < len(self._record.flows) or (
            is_watched and bool(self._checked) and elapsed_s > _RECHECK_INTERVAL_S
        )
        share = _WATCHED_CPU_SHARE if is_watched else _UNWATCHED_CPU_SHARE
        return is_due and self._cost_s <= share * elapsed_s

    async def _look_up_flows(self) -> None:
        self._checked, self._dumped_at = set(self._record.flows), clock.now()
        wanted = None if self._is_kubernetes else frozenset(self._vips)
        try:
            found, self._cost_s = await asyncio.to_thread(_dump, self._checked, wanted)
        except OSError as error:
            self._has_failed = True
            self._troubles.tell(_TROUBLE_SOURCE, [_describe_error(error)])
            return
        self._has_failed = False
        self._troubles.tell(_TROUBLE_SOURCE, ())
        async for flow, candidates in iter_cooperatively(found.items()):
            # A client may reach one backend through several VIPs. The first keeps the flow.
            if self._facts.get(flow) not in candidates:
                self._put(min(candidates, key=lambda each: (each.vip, each.port)))

    async def _follow_refusals(self) -> None:
        # The dump fails for the same reasons, and reports them.
        with contextlib.suppress(OSError), contextlib.closing(RefusalMonitor()) as monitor:
            while True:
                if not self._pending:
                    await wait_readable([monitor.fileno()])
                for each in monitor.read(_MAX_EVENTS_PER_BATCH):
                    is_vip = self._is_kubernetes or each.destination in self._vips
                    # The entry of a UDP flow outlasts a refusal, so the dump finds it.
                    if is_vip and each.protocol == IPPROTO_TCP:
                        self._add_refusal(each)
                self._publish_refusals()
                await asyncio.sleep(
                    _WATCHED_BATCH_DELAY_S if self._is_watched() else _BATCH_DELAY_S
                )

    def _add_refusal(self, translation: Translation) -> None:
        for fact in _build_facts(translation):
            if fact.flow not in self._facts:
                self._pending[fact.flow] = fact, clock.now() + _PENDING_S
                if len(self._pending) > _MAX_PENDING_REFUSALS:
                    del self._pending[next(iter(self._pending))]

    def _publish_refusals(self) -> None:
        """Publish only the refusals that are failures.

        Others, such as those before a fallback to IPv4, would evict history from the change log.
        """
        if self._pending:
            for flow in self._pending.keys() & {each.flow for each in self._record.failures.rows}:
                self._put(self._pending.pop(flow)[0])
            now = clock.now()
            self._pending = {flow: each for flow, each in self._pending.items() if each[1] > now}

    def _put(self, fact: TranslationFact) -> None:
        self._facts[fact.flow] = fact
        self._record.facts.put(f"translation/{fact.flow}", fact, clock.now())


def match_flows(
    translations: Iterable[Translation], flows: Container[str]
) -> dict[str, list[TranslationFact]]:
    """Return the possible facts of each of the ``flows`` that is translated."""
    found = defaultdict(list)
    for fact in chain.from_iterable(map(_build_facts, translations)):
        if fact.flow in flows:
            found[fact.flow].append(fact)
    return found


def _build_facts(translation: Translation) -> Iterator[TranslationFact]:
    protocol, vip = _PROTOCOLS.get(translation.protocol), str(ip_address(translation.destination))
    server = f"{ip_address(translation.backend)} {translation.backend_port}"
    # A routed packet enters the bridge after SNAT, and a bridged one is sampled before it.
    for client in {translation.client, translation.masquerade}:
        yield TranslationFact(f"{protocol} {ip_address(client)} {server}", vip, translation.port)


def _dump(
    flows: Collection[str], vips: Container[bytes] | None
) -> tuple[dict[str, list[TranslationFact]], float]:
    """Return the possible facts by flow, and the CPU time of the look-up. Raises OSError."""
    started_at = time.thread_time()
    translations = list_translations(_MAX_TRANSLATIONS)
    found = match_flows(
        (each for each in translations if vips is None or each.destination in vips), flows
    )
    return found, time.thread_time() - started_at


def _describe_error(error: OSError) -> Trouble:
    text = (
        "the live view draws connections to a VIP as direct connections to its backends, as the "
        f"node cannot read the conntrack table: {reason_of(error)}"
    )
    if isinstance(error, PermissionError):
        advice = "Give the node CAP_NET_ADMIN; in a container, pass --cap-add NET_ADMIN."
        return Trouble("conntrack-unread", text, advice=advice)
    advice, command = kernel.CTNETLINK.remedy
    return Trouble("conntrack-unread", text, advice=advice, command=command)
