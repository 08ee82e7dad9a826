"""Carries `meshnet forget`, and the departure of configured peers, over to the node's next start.

The configuration keeps naming a host after it has left the mesh, usually the first one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from pathlib import Path
from typing import NoReturn

import attrs

from meshnet._util.ticks import compute_poll_delay
from meshnet.aio.config import parse_peer
from meshnet.aio.mesh import Mesh
from meshnet.aio.shield import wait_shielded
from meshnet.core.discovery.target import TargetHistory
from meshnet.ids import join_host_port
from meshnet.settings.options import NodeConfig
from meshnet.store.target_notes import TargetNotes, read_target_notes, write_target_notes

# Far below the 30 s after which a removal reaches the journal, and is thus not received again.
_SAVE_INTERVAL_S = 2.0

_log = logging.getLogger("meshnet")


class ConfiguredTargets:
    """Persists what a node knows about its configured addresses beyond the configuration."""

    def __init__(self, state_dir: Path) -> None:
        self._state_dir = state_dir
        self._saved = read_target_notes(state_dir)
        self._forgotten = self._saved.forgotten
        self._configured: frozenset[str] = frozenset()
        self._lock = asyncio.Lock()

    def exclude_forgotten(self, config: NodeConfig) -> NodeConfig:
        """Return ``config`` without the peers that were forgotten since they were configured."""
        addresses = {peer: join_host_port(*parse_peer(peer)) for peer in config.mesh.peers}
        self._configured = frozenset(addresses.values())
        self._forgotten &= self._configured
        if not self._forgotten:
            return config
        reason = (
            f"forgotten; to undo that, run: meshnet connect {' '.join(sorted(self._forgotten))}"
        )
        _log.info("configured peers not dialled", extra={"reason": reason})
        peers = tuple(peer for peer, address in addresses.items() if address not in self._forgotten)
        return config.replaced(mesh=attrs.evolve(config.mesh, peers=peers))

    def restore(self, mesh: Mesh) -> None:
        """Pass the recorded history of the addresses to a mesh that has just started."""
        saved = self._saved
        for address in saved.peers.keys() | saved.left:
            history = TargetHistory(saved.peers.get(address), address in saved.left)
            mesh.restore_target_history(address, history)

    def set_forgotten(self, addresses: Iterable[str], *, is_forgotten: bool) -> None:
        """Note that an operator has forgotten these ``HOST:PORT`` addresses, or added them."""
        changed = self._configured.intersection(addresses)
        self._forgotten = self._forgotten | changed if is_forgotten else self._forgotten - changed

    async def save(self, mesh: Mesh) -> str:
        """Write the notes if they have changed. Return "", or the disk error."""
        async with self._lock:
            history = mesh.get_target_history()
            notes = TargetNotes(
                {address: each.peer for address, each in history.items() if each.peer is not None},
                frozenset(address for address, each in history.items() if each.has_left),
                self._forgotten,
            )
            if notes == self._saved:
                return ""
            loop = asyncio.get_running_loop()
            writing = loop.run_in_executor(None, write_target_notes, self._state_dir, notes)
            try:
                await wait_shielded(writing)
            except OSError as error:
                return f"cannot write to {self._state_dir}: {error.strerror}"
            self._saved = notes
            return ""

    async def save_periodically(self, mesh: Mesh) -> NoReturn:
        """Keep the notes on disk current, retrying after a failed write."""
        while True:
            await asyncio.sleep(compute_poll_delay(_SAVE_INTERVAL_S))
            await self.save(mesh)
