"""Finds the services that a name or a VIP denotes, as users write them in commands."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from ipaddress import ip_address

from meshnet.features.endpoints.catalog import ServiceSummary


def match_services(
    services: Mapping[str, ServiceSummary], text: str, project: str = "", network: str = ""
) -> list[str]:
    """Return the keys of the services that match a VIP or a name best. Several are an ambiguity.

    As in DNS, a name may be qualified by a project, a network or both, and a project takes
    precedence. A service whose scope is exactly the given one wins over those within that scope.
    """
    text, project, network = text.strip().lower(), project.lower(), network.lower()
    eligible = {
        key: each
        for key, each in services.items()
        if project in ("", each.project) and network in ("", each.network)
    }
    with contextlib.suppress(ValueError):
        address = ip_address(text)
        return sorted(key for key, each in eligible.items() if address in each.addresses)
    name, _, qualifier = text.partition(".")
    named = {key: each for key, each in eligible.items() if each.name == name}
    first, _, rest = qualifier.partition(".")
    for scope in ((qualifier, ""), ("", qualifier), (first, rest)):
        found = [key for key, each in named.items() if _is_within(each, *scope)]
        exact = (scope[0] or project, scope[1] or network)
        if found:
            return sorted([key for key in found if named[key][1:3] == exact] or found)
    return []


def _is_within(service: ServiceSummary, project: str, network: str) -> bool:
    return project in ("", service.project) and network in ("", service.network)


def format_service_name(service: ServiceSummary) -> str:
    """Return a service's qualified name."""
    return ".".join(filter(None, (service.name, service.project, service.network)))
