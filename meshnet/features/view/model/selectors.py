"""Resolves the selectors of a traffic series: ids, names, and the page's group ids (ids.js)."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable

from msgspec import convert

from meshnet.features.view.model.entities import Item, MeshState

_LABEL = "label:"


def compile_selectors(state: MeshState, texts: Iterable[str]) -> Callable[[Item], bool]:
    """Return a predicate for the endpoints that any selector matches.

    A text is a selector or a comma-separated list. The state's services must have been assigned.
    """
    selectors: set[str] = set()
    labels: list[tuple[str, str]] = []
    for text in texts:
        if label := _parse_label(text):
            labels.append(label)
        else:
            selectors |= {text, *text.split(",")}
    # `service:web` also matches `web.shop`, unless a service has exactly that name.
    aliases = selectors - {f"service:{each['service']}" for each in state.endpoints.values()}

    def get_label(endpoint: Item, key: str) -> object:
        inherited = state.hosts.get(endpoint["host"], {}).get("labels", {})
        return endpoint["labels"].get(key, inherited.get(key, ""))

    def matches(endpoint: Item) -> bool:
        scope = endpoint["namespace"] or endpoint["project"]
        return (
            not selectors.isdisjoint(_list_selectors(endpoint))
            or f"service:{endpoint['service'].removesuffix(f'.{scope}')}" in aliases
            or any(get_label(endpoint, key) == value for key, value in labels)
        )

    return matches


def _list_selectors(endpoint: Item) -> tuple[str, ...]:
    namespace, workload = endpoint["namespace"], endpoint["workload"]
    return (
        *(endpoint[key] for key in ("id", "name", "host")),
        *(f"{key}:{endpoint[key]}" for key in ("service", "image", "project", "namespace")),
        f"workload:{namespace}/{workload}" if namespace and workload else f"workload:{workload}",
    )


def _parse_label(text: str) -> tuple[str, str] | None:
    """Parse ``label:["KEY","VALUE"]``. It is JSON, because both may contain any separator."""
    if not text.startswith(_LABEL):
        return None
    try:
        return convert(json.loads(text.removeprefix(_LABEL)), tuple[str, str])
    except ValueError, RecursionError:
        return None
