"""Adapts messages, which name the node's options, to a program that uses the library.

Errors, log fields, troubles and the reasons in reports all pass through `adapt_options`.
"""

from __future__ import annotations

import re
import sys

_SAME_NAME_IN_CONFIG = (
    "advertise conn-limit degree ephemeral force-tcp listen mtu network nickname owner "
    "trusted-subnets"
)
# The library's term for each option, or for a phrase that a plain replacement would garble.
_LIBRARY_TERMS = {
    **{f"--{n}": f"MeshConfig.{n.replace('-', '_')}" for n in _SAME_NAME_IN_CONFIG.split()},
    "--ephemeral-lease": "MeshConfig.ephemeral_lease_s",
    "--key-file": "MeshConfig.psk",
    "--no-nat-traversal": "nat_traversal=False",
    "--no-tcp-fallback": "tcp_fallback=False",
    "--offload": "MeshConfig.offloads",
    "--open": "open=True",
    "--password-file": "MeshConfig.password",
    "--peer-lease": "MeshConfig.peer_lease_s",
    "--rekey-after": "MeshConfig.rekey_after_s",
    "--relay-rate": "MeshConfig.relay_mbps",
    "--bridge": "open_bridge(name)",
    "--fastpath": "driver in open_fast_path",
    "--fastpath-port": "port in open_fast_path",
    "--force": "force=True",
    "--keep-invitation": "keep_invitation=True",
    "--prune": "prune=True",
    "--state-dir": "FileState(directory)",
    "--tap": "Tap(name)",
    "Set --workers 2": "Call Mesh.use_workers with 2",
    "add --select": "extend the argument select with",
    "run the node with --no-tap": "run the Mesh without a frame port",
    "set --fastpath off": "do not call open_fast_path",
    "start the node with --fastpath auto": "call ovs.open_fast_path without a driver",
}

names_options = False
"""The node and the `meshnet` command set this. Their ``python -m meshnet...`` children need not."""


def adapt_options(text: str) -> str:
    """Replace the options in ``text`` with the library's arguments, unless this is a node."""
    if "--" not in text or names_options or _is_main_module_ours():
        return text
    terms = "|".join(sorted(_LIBRARY_TERMS, key=len, reverse=True))
    # A command in backticks keeps its options, and so does a quoted value.
    pattern = rf"`[^`]*`|(?<![^\s(])(?:{terms})(?![\w'-])"
    return re.sub(pattern, lambda match: _LIBRARY_TERMS.get(match[0], match[0]), text)


def _is_main_module_ours() -> bool:
    spec = getattr(sys.modules.get("__main__"), "__spec__", None)
    return spec is not None and spec.name.startswith("meshnet.")
