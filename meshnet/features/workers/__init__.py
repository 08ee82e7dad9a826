"""The workers feature: additional processes that forward frames (``--workers``).

- Offers: the setting `WORKERS`.
- Needs: no other feature.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from meshnet.errors import ConfigError
from meshnet.feature import Feature, Node, Parts
from meshnet.settings.setting import Setting, Settings
lazy from meshnet.features.workers.spawn import start_workers
lazy from meshnet.settings.core import NO_TAP

# Each worker has a lane to every peer, and more workers than cores bring no gain.
MAX_WORKERS = 64

WORKERS = Setting(
    "workers",
    1,
    "number of processes that forward frames, one per CPU core to use; each has its own UDP port",
    metavar="N",
    is_live=False,
)


def _check(settings: Settings) -> None:
    count = settings[WORKERS]
    if not 1 <= count <= MAX_WORKERS:
        raise ConfigError(f"--workers {count}: expected 1 to {MAX_WORKERS}")
    if count > 1 and settings[NO_TAP]:
        raise ConfigError("--workers requires a TAP device; remove --no-tap")


@asynccontextmanager
async def _run(node: Node) -> AsyncIterator[Parts]:
    """Start the configured worker processes, which stop together with the mesh."""
    if (count := node.settings[WORKERS]) > 1:
        start_workers(node.mesh, count)
    yield Parts()


FEATURE = Feature("workers", _run, settings=(WORKERS,), check=_check)
