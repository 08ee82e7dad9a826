"""Removes a peer from this host: its state, and any resources that a killed node left behind.

``python -m meshnet.node.reset`` does this when no node is running. A running node does it itself
after leaving the mesh.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from pathlib import Path

from meshnet.errors import ListenError, MeshError
from meshnet.http.unix import remove_stale
from meshnet.linux.links import list_links
from meshnet.linux.orphan_bridges import find_unused_bridges
from meshnet.node.host.cleanup import remove_host_state
from meshnet.node.last_error import clear_error
from meshnet.settings.options import fail
from meshnet.settings.paths import get_crashes_path
from meshnet.store.wipe import lock_for_wipe
from meshnet.wire.identity import Identity


def clean_up_peer(
    state_dir: Path, api: Path | None = None, *, keep_state: bool = False
) -> list[str]:
    """Remove a peer's devices, stale API socket and state, and return what was removed.

    With ``keep_state``, the state stays, so the next start has the same identity. Raises MeshError
    if a node is using the state or the state cannot be removed.
    """
    removed: list[str] = []
    with lock_for_wipe(state_dir) as state:
        if api is not None:
            clear_error(api)
            with contextlib.suppress(OSError):
                get_crashes_path(api).unlink()
        if state is None:
            return removed
        seed = state.identity_seed
        if seed is not None:
            # A user without permission to change devices cannot have created any.
            with contextlib.suppress(OSError):
                peer = Identity.of_seed(seed).name
                removed += remove_host_state(peer)
        if api is not None and os.path.lexists(api):
            with contextlib.suppress(ListenError):  # Another node owns the socket now.
                remove_stale(api)
                removed.append(str(api))
        if not keep_state:
            state.wipe()
            removed.append(str(state_dir))
    return removed


def main() -> None:
    """Remove and print a stopped node's devices and state, and report other peers' bridges."""
    parser = argparse.ArgumentParser(prog="meshnet.node.reset", allow_abbrev=False)
    parser.add_argument("--state-dir", type=Path, required=True)
    parser.add_argument("--api", type=Path, required=True)
    options = parser.parse_args()
    try:
        removed = clean_up_peer(options.state_dir, options.api)
    except MeshError as error:
        fail(str(error))
    sys.stdout.write("".join(f"{each}\n" for each in removed))
    with contextlib.suppress(OSError):
        for name in find_unused_bridges(list_links()):
            sys.stderr.write(
                f"kept bridge {name}, which belongs to a peer whose state is not in "
                f"{options.state_dir}; remove it with `ip link delete {name}`\n"
            )


if __name__ == "__main__":
    main()
