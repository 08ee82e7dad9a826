"""Parses the options of Docker networks and endpoints, and finds those without effect. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_interface, ip_network
from typing import Any

from meshnet.containers.address_spec import MULTICAST_OPTION
from meshnet.errors import ConfigError

MTU_OPTION = "com.docker.network.driver.mtu"

# RFC 791 and RFC 8200
_MIN_IPV4_MTU, _MIN_IPV6_MTU = 68, 1280
_NETWORK_OPTIONS = (MULTICAST_OPTION, MTU_OPTION)
# dockerd applies these itself: the first in all versions, and the others since 28.
_ENABLE_IPV6 = "com.docker.network.enable_ipv6"
_ENABLE_IPV4 = "com.docker.network.enable_ipv4"
_DOCKER_28_OPTIONS = (
    _ENABLE_IPV4,
    "com.docker.network.advertise_addr_nmsgs",
    "com.docker.network.advertise_addr_ms",
)
# The keys that dockerd adds to an endpoint's --driver-opt, or applies itself.
_ENDPOINT_OPTIONS = (
    "com.docker.network.portmap",
    "com.docker.network.endpoint.dnsservers",
    "com.docker.network.endpoint.exposedports",
    "com.docker.network.endpoint.macaddress",
    "com.docker.network.endpoint.sysctls",
)
_INTERFACE_OPTION = "com.docker.network.endpoint.ifname"
# What Linux accepts (dev_valid_name) in ASCII, except the % of a template.
_INTERFACE_NAME = re.compile(r"(?!\.\.?$)[!-$&-.0-9;-~]{1,15}")
DST_NAME_VERSION = (29, 8)
"""An older dockerd ignores a plugin's DstName, and appends an index to its DstPrefix."""
_MAX_KEY_CHARACTERS = 60
_MAX_NAMED = 5


def parse_mtu(options: Mapping[str, Any], *, has_ipv6: bool) -> int | None:
    """Return the MTU that a network's options set, or None. Raises ConfigError."""
    if MTU_OPTION not in options:
        return None
    text, minimum = str(options[MTU_OPTION]), _MIN_IPV6_MTU if has_ipv6 else _MIN_IPV4_MTU
    if not (text.isdecimal() and len(text) < 6 and int(text) >= minimum):
        raise ConfigError(f"invalid {MTU_OPTION} {text[:20]!r}: expected at least {minimum}")
    return int(text)


def is_docker_28(create_options: Mapping[str, Any]) -> bool:
    """Return True if the options of a CreateNetwork request come from Docker 28 or later."""
    return _ENABLE_IPV4 in create_options


def iter_unsupported_options(options: Iterable[str], *, is_28: bool) -> Iterator[str]:
    """Yield each of a network's driver options that has no effect, in command-line form."""
    known = (*_NETWORK_OPTIONS, _ENABLE_IPV6, *(_DOCKER_28_OPTIONS if is_28 else ()))
    return (f"--opt {_shorten(key)}" for key in options if key not in known)


def iter_unsupported_ipam(
    pool: str, *, subpool: str = "", gateway: str = "", options: Iterable[str] = ()
) -> Iterator[str]:
    """Yield each of a pool's settings that has no effect, in command-line form.

    Docker routes egress and published ports through `docker_gwbridge` only if the driver sets no
    gateway. Raises ValueError for an invalid address.
    """
    network = ip_network(pool, strict=False)
    if gateway and ip_interface(gateway).ip != network[0]:
        yield f"--gateway {ip_interface(gateway).ip}"
    if subpool:
        yield f"--ip-range {subpool}"
    yield from (f"--ipam-opt {_shorten(key)}" for key in options)


def build_interface_names(options: Mapping[str, Any]) -> dict[str, str]:
    """Return the fields of a Join response that give an interface its requested name."""
    name = str(options.get(_INTERFACE_OPTION, ""))
    if not _INTERFACE_NAME.fullmatch(name):
        return {}
    prefix = name[:-1] if name.endswith("0") else ""
    return {"DstName": name, "DstPrefix": prefix} if prefix else {"DstName": name}


def iter_unsupported_endpoint_options(
    options: Mapping[str, Any], *, has_dst_name: bool
) -> Iterator[str]:
    """Yield each key of a CreateEndpoint request that has no effect, in command-line form."""
    for key in options:
        if key == _INTERFACE_OPTION:
            if not (names := build_interface_names(options)):
                yield f"--driver-opt {key} (interface_name is not a valid name)"
            elif not has_dst_name and "DstPrefix" not in names:
                yield f"--driver-opt {key} (before Docker 29.8, interface_name must end in 0)"
        elif key not in _ENDPOINT_OPTIONS:
            yield f"--driver-opt {_shorten(key)}"


def format_options(options: Iterable[str]) -> str:
    """Join distinct options for a message, and omit those beyond a few."""
    distinct = list(dict.fromkeys(options))
    return ", ".join(distinct[:_MAX_NAMED]) + (", …" if len(distinct) > _MAX_NAMED else "")


def _shorten(key: str) -> str:
    return key if key.isprintable() and len(key) <= _MAX_KEY_CHARACTERS else repr(key[:20])
