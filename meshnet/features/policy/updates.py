"""The updates of the policy engine's inputs, and their encoding as a `Fact` between processes.

A class's ``tag`` is its fact's kind. A ``value`` of None deletes the key. The encoding must not
change, because during a package upgrade, a node can start the helper processes of another release.
"""

from __future__ import annotations

from typing import Any, get_args

from meshnet.features import policy
from meshnet.features.policy import Fact, PodFact
from meshnet.features.policy.messages import PortFact, SettingsFact
from meshnet.values import Value


class SettingsUpdate(Value, tag="settings"):
    """The node's settings. The key is empty."""

    key: str
    value: SettingsFact


class DefaultGuardsUpdate(Value, tag="default-guards"):
    """Whether the host needs the default guards. The key is empty."""

    key: str
    value: bool | None


class NativeUpdate(Value, tag="native"):
    """A key of the channel ``policies``, and its value decoded as Latin-1."""

    key: str
    value: str | None


class NetworkPolicyUpdate(Value, tag=policy.NETWORK_POLICY):
    """A NetworkPolicy's ``NAMESPACE/NAME``, and its ``spec`` as JSON text."""

    key: str
    value: str | None


class BindingUpdate(Value, tag="binding"):
    """The devices that lead to other hosts, while addresses are bound. The key is empty."""

    key: str
    value: tuple[str, ...] | None


class LossUpdate(Value, tag="loss"):
    """A peer's name, and the IP and MAC addresses that it lists but has lost, in hexadecimal."""

    key: str
    value: tuple[str, ...] | None


class HostUpdate(Value, tag="host"):
    """A peer's name, and its nickname."""

    key: str
    value: str | None


class EndpointUpdate(Value, tag="endpoint"):
    """A ``PEER/SLOT`` of the channel ``endpoints``, and its content in hexadecimal."""

    key: str
    value: str | None


class PortUpdate(Value, tag="port"):
    """The id of a local container's endpoint record, and its bridge port."""

    key: str
    value: PortFact | None


class NodeUpdate(Value, tag=policy.NODE):
    """A peer's name, and the IP addresses of its Node."""

    key: str
    value: tuple[str, ...] | None


class PodUpdate(Value, tag=policy.POD):
    """The UID that the kubelet passes to CNI, and its pod, unless finished or on hostNetwork."""

    key: str
    value: PodFact | None


class NamespaceUpdate(Value, tag=policy.NAMESPACE):
    """A namespace's name, and its labels."""

    key: str
    value: tuple[tuple[str, str], ...] | None


class ResolvedUpdate(Value, tag="resolved"):
    """A lease's id, and its address in hexadecimal, the names in rules, and whether it expired."""

    key: str
    value: tuple[str, tuple[str, ...], bool] | None


WorkloadUpdate = (
    HostUpdate | LossUpdate | EndpointUpdate | PortUpdate | NodeUpdate | PodUpdate | NamespaceUpdate
)
_SettingUpdate = SettingsUpdate | DefaultGuardsUpdate | BindingUpdate
Update = _SettingUpdate | NativeUpdate | NetworkPolicyUpdate | WorkloadUpdate | ResolvedUpdate

_TYPES: dict[object, type[Update]] = {each.__struct_config__.tag: each for each in get_args(Update)}
# JSON turns these values into plain sequences.
_RECORD_TYPES = {SettingsUpdate: SettingsFact, PortUpdate: PortFact, PodUpdate: PodFact}


def pack_update(update: Update) -> Fact:
    """Encode an update for the enforcer."""
    return Fact(str(update.__struct_config__.tag), update.key, update.value)


def parse_update(kind: str, key: str, value: Any) -> Update | None:
    """Decode the fields of a `Fact`. Return None for a kind that only another release knows."""
    if (type_ := _TYPES.get(kind)) is None:
        return None
    if type_ in _RECORD_TYPES and value is not None:
        value = _RECORD_TYPES[type_](*value)
    return type_(key, value)
