"""Network policy and port guards; see docs/guides/policy.md.

`native` replicates the policies from files, and other features supply more (`sources`). The node's
`service` forwards them with the mesh's endpoints to the `enforcer` process, whose `engine` compiles
them into nftables rules.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from meshnet.errors import ConfigError
from meshnet.feature import Feature, Lazy, LazyList, Metric, Node
from meshnet.ids import POLICIES
from meshnet.settings.setting import Setting, Settings

if TYPE_CHECKING:
    from meshnet.features.policy.service import PolicyService

CHANNEL = POLICIES
"""The channel that replicates the native policies."""
TOPIC = "meshnet.policy"
"""The RPC topic on which a node reports what it enforces."""

PORT_GUARDS = Setting(
    "port-guards",
    False,
    "bind this host's containers to their own MAC and IP addresses, even without a policy",
)


@asynccontextmanager
async def provide_policy(node: Node) -> AsyncIterator[PolicyService]:
    """Open the node's policy service, as a resource shared between features (`Node.shared`)."""
    from meshnet.aio.tasks import preload_module

    await preload_module("meshnet.features.policy.service")
    from meshnet.features.policy.service import open_service

    async with open_service(node) as service:
        yield service


def _check_settings(settings: Settings) -> None:
    from meshnet.settings.core import NO_TAP

    if settings[PORT_GUARDS] and settings[NO_TAP]:
        raise ConfigError("--port-guards needs a TAP device; omit --no-tap")


def _build_attempts_metric(outcome: str, text: str) -> Metric:
    return Metric(
        f"meshnet_policy_{outcome}_connections",
        "counter",
        f"Connection attempts that {text}, by direction. Retransmissions count too.",
        lambda part: [((direction,), count) for direction, count in part[outcome].items()],
        labels=("direction",),
    )


FEATURE = Feature(
    "policy",
    Lazy("meshnet.features.policy.lifecycle:run_feature"),
    settings=(PORT_GUARDS,),
    metrics=[
        _build_attempts_metric("refused", "a policy has refused on this host"),
        _build_attempts_metric("audited", "a policy in audit mode would have refused"),
        Metric(
            "meshnet_policy_forged_frames",
            "counter",
            "Frames from this host's containers that the port guards have dropped.",
            lambda part: part["forged"],
        ),
        Metric(
            "meshnet_policy_policies",
            "gauge",
            "Native policies and NetworkPolicies that this host has applied.",
            lambda part: part["policies"],
        ),
        Metric(
            "meshnet_policy_isolated_endpoints",
            "gauge",
            "Local containers and pods, and this host, that an enforced policy selects.",
            lambda part: part["isolated"],
        ),
    ],
    check=_check_settings,
    commands=LazyList("meshnet.features.policy.commands:policy"),
)
