"""Decentralised IP address management for hosts and containers; see docs/guides/ipam.md."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from ipaddress import ip_network
from typing import TYPE_CHECKING, Literal

from meshnet.errors import ConfigError
from meshnet.feature import Feature, Lazy, LazyList, Metric, Node
from meshnet.ids import ChannelId, Network
from meshnet.settings.parsing import AUTO
from meshnet.settings.setting import Setting, Settings

if TYPE_CHECKING:
    from meshnet.features.ipam.service import Service


BOOK = ChannelId("addresses", "address-book")
"""The channel in which hosts record which addresses they own."""
OWNERS_JOURNAL = "ipam-owners"
"""The journal with a backup of what this host has written to that channel."""


def _parse_subnet(text: str) -> Network | None:
    try:
        subnet = ip_network(text) if text else None
    except ValueError as error:
        raise ValueError(f"{error}; expected CIDR notation, such as 10.32.0.0/12") from None
    if subnet is not None and subnet.num_addresses < 4:
        raise ValueError(f"{subnet} is too small for a host and a container; use a shorter prefix")
    return subnet


RANGE: Setting[Network | Literal["auto"] | None] = Setting(
    "ipalloc-range",
    AUTO,
    "address range to allocate from if this host initialises the mesh; later hosts adopt the "
    "mesh's range. An empty value disables IPAM on this host",
    parse=lambda text: AUTO if text == AUTO else _parse_subnet(text),
    metavar="CIDR",
    default_text="10.32.0.0/12, or another range if this host already uses addresses in it",
    is_live=False,
)
DEFAULT_SUBNET: Setting[Network | None] = Setting(
    "ipalloc-default-subnet",
    None,
    "subnet of the range to allocate from when a request specifies none",
    parse=_parse_subnet,
    metavar="CIDR",
    default_text="the range",
)


def _validate_settings(settings: Settings) -> None:
    from meshnet.settings.core import ADDRESS

    range_, subnet = settings[RANGE], settings[DEFAULT_SUBNET]
    if range_ is None and AUTO in settings[ADDRESS]:
        raise ConfigError("--address auto requires a range: remove the empty --ipalloc-range")
    if range_ is None or range_ == AUTO or subnet is None:
        return
    if subnet[0] not in range_ or subnet[-1] not in range_:
        raise ConfigError(
            f"--ipalloc-default-subnet {subnet} is not within --ipalloc-range {range_}"
        )


def service_of(node: Node) -> AbstractAsyncContextManager[Service]:
    """Open the node's IPAM service, as a resource shared between features (`Node.shared`)."""
    from meshnet.features.ipam.service import open_service

    return open_service(node)


FEATURE = Feature(
    "ipam",
    Lazy("meshnet.features.ipam.lifecycle:run_feature"),
    settings=(RANGE, DEFAULT_SUBNET),
    metrics=[
        Metric(
            "meshnet_ipam_addresses",
            "gauge",
            "Addresses that this host owns, by state (used or free).",
            lambda part: [(("used",), part["used"]), (("free",), part["free"])],
            labels=("state",),
        )
    ],
    check=_validate_settings,
    commands=LazyList("meshnet.features.ipam.commands:ipam"),
)
"""The declaration of the node's feature `ipam`."""
