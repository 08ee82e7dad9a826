"""Derives the attributes by which native policies select a workload from its endpoint record."""

from __future__ import annotations

import sys
from functools import lru_cache

from meshnet.containers import selectors
from meshnet.containers.labels import SERVICE_LABELS
from meshnet.features.endpoints import Entry

# The replicas of a service share most of their attributes, and the enforcer holds all workloads.
_MAX_SHARED_VALUES = 4096


@lru_cache(maxsize=_MAX_SHARED_VALUES)
def share_values(*values: str) -> tuple[str, ...]:
    """Return the non-empty ``values`` without duplicates, as a tuple that equal calls share."""
    return tuple(dict.fromkeys(filter(None, values)))


@lru_cache(maxsize=_MAX_SHARED_VALUES)
def build_attribute(prefix: str, key: str, value: str) -> tuple[str, tuple[str, ...]]:
    """Return the key and the values of a label's attribute. An empty value is a value."""
    return sys.intern(prefix + key), (value,)


def build_attributes(entry: Entry, nickname: str, *, is_pod: bool) -> dict[str, tuple[str, ...]]:
    """Return the attributes of an endpoint on the host ``nickname``, omitting empty ones."""
    labels = dict(entry.labels)
    built_in = {
        selectors.KIND: share_values("host" if entry.kind == "host" else "container"),
        selectors.IS_POD: share_values("yes" if is_pod else "no"),
        selectors.HOST: share_values(nickname.lower()),
        selectors.NAME: tuple(name.lower() for name in entry.names),
        selectors.NETWORK: share_values(entry.network),
        selectors.PROJECT: share_values(entry.project, labels.get(selectors.PROJECT, "")),
        selectors.SERVICE: share_values(
            *(labels.get(k, "") for k in (selectors.SERVICE, *SERVICE_LABELS))
        ),
    }
    attributes = dict(build_attribute(selectors.LABEL_PREFIX, *label) for label in entry.labels)
    return attributes | {key: values for key, values in built_in.items() if values}
