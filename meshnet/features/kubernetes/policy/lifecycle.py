"""Connects the source and the admission hook to the rest of the node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from meshnet.aio.tasks import Tasks
from meshnet.containers.labels import POD_UID
from meshnet.crdt.lww import LwwMap
from meshnet.feature import Node
from meshnet.features.attach import provide_admission
from meshnet.features.ipam import PORT_ID_PREFIX
from meshnet.features.kubernetes import NO_NETWORK_POLICY, UNGUARDED_NAMESPACES, provide_cluster
from meshnet.features.kubernetes.membership.roster import map_node_addresses, parse_members
from meshnet.features.kubernetes.membership.service import CHANNEL
from meshnet.features.kubernetes.policy.admission import PodAdmission
from meshnet.features.kubernetes.policy.marker import read_marker, write_marker
from meshnet.features.kubernetes.policy.source import NodeAddresses, PolicySource
from meshnet.features.policy import provide_sources
from meshnet.settings.core import STATE_DIR

if TYPE_CHECKING:
    from meshnet.features.attach import Ports


@contextlib.asynccontextmanager
async def provide_source(node: Node) -> AsyncIterator[PolicySource]:
    """Register the source and the hook, which stay in force while the feature restarts.

    This must not wait for I/O, or the feature ``policy`` could start without the source, and remove
    an earlier run's rules.
    """
    cluster = await node.shared(provide_cluster).start()
    sources = await node.shared(provide_sources).start()
    admission = await node.shared(provide_admission).start()
    is_enabled, state_dir = not node.settings[NO_NETWORK_POLICY], node.settings[STATE_DIR]
    members = node.mesh.channel(CHANNEL, LwwMap)

    def map_nodes() -> NodeAddresses:
        records = parse_members(members.value.items())
        return map_node_addresses(records, node.mesh.name, cluster.node_name, cluster.nodes)

    source = PolicySource(
        cluster,
        map_nodes,
        sources.notify,
        had_policies=read_marker(state_dir) if is_enabled else None,
        unguarded_namespaces=node.settings[UNGUARDED_NAMESPACES],
    )
    sources.add(source)
    if is_enabled:  # The policy's own hook then puts the facts in force.
        admission.add_hook(partial(_admit_port, PodAdmission(cluster, source)), is_first=True)
    tasks = Tasks("kubernetes")
    tasks.spawn(_maintain_marker(source, state_dir))
    try:
        with cluster.on_message.subscribe(source.handle_message):
            yield source
    finally:
        await tasks.cancel_all()


async def _admit_port(admission: PodAdmission, ports: Ports, name: str) -> None:
    if (port := ports.attached.get(name)) is None:
        return
    entry = ports.endpoints.get(PORT_ID_PREFIX + port.attachment.id)
    if entry is not None and entry.id.startswith(PolicySource.pod_prefix):
        await admission.admit(dict(entry.labels).get(POD_UID, ""))


async def _maintain_marker(source: PolicySource, state_dir: Path) -> None:
    while True:
        stored = source.known_presence
        await asyncio.to_thread(write_marker, state_dir, has_policies=stored)
        await source.wait_until(partial(lambda old: source.known_presence != old, stored))
