"""Network policy and port guards; see docs/guides/policy.md."""

from __future__ import annotations

from meshnet.ids import POLICIES

CHANNEL = POLICIES
"""The channel that replicates the native policies."""
TOPIC = "meshnet.policy"
"""The RPC topic on which a node reports what it enforces."""
