"""Decides from an endpoint record whether a service selects the container. Sans-IO."""

from __future__ import annotations

from meshnet.features.attach.labels import POD_UID, find_project
from meshnet.features.endpoints.entry import Entry
from meshnet.features.ipam.reserved_ids import PLUGIN_PREFIXES
from meshnet.features.policy.attributes import build_attributes
from meshnet.features.services.model import Service


def get_project(entry: Entry) -> str:
    """Return a container's Compose project, which older releases publish only as a label."""
    return (entry.project or find_project(dict(entry.labels))).lower()


def has_name(service: Service, entry: Entry) -> bool:
    """Return True if a container has the service's name among its names."""
    return entry.kind != "host" and any(name.lower() == service.id.name for name in entry.names)


def is_matched(service: Service, entry: Entry, nickname: str) -> bool:
    """Return True if the selector, or else the name, matches a container of the host ``nickname``.

    This disregards the scope, and whether containers declare the service.
    """
    if not (terms := service.definition.selector) or entry.kind == "host":
        return has_name(service, entry)
    is_pod = entry.id.startswith(PLUGIN_PREFIXES) and POD_UID in dict(entry.labels)
    attributes = build_attributes(entry, nickname, is_pod=is_pod)
    return all(value in attributes.get(key, ()) for key, value in terms)


def is_in_project(service: Service, entry: Entry) -> bool:
    """Return True if a container is in the service's project. A selector needs none."""
    if service.definition.selector and not service.id.project:
        return True
    return get_project(entry) == service.id.project


def is_on_network(service: Service, entry: Entry) -> bool:
    """Return True if a container is on the service's network, or the service is on all."""
    return service.id.network in ("", entry.network.lower())
