"""Chooses between a full test matrix, under `make deep`, and a sample of it."""

import os

import pytest

IS_DEEP = os.environ.get("DEEP") == "1"

deep_only = pytest.mark.deep_only
"""Deselects a test except under `make deep`, because a skip would count as a failure in CI.

On a class, ``@deep_only(NAME, ...)`` applies to the named tests, which it may inherit.
``@deep_only(cases=[ID, ...])`` applies to those cases of a parametrised test.
"""


def sample(cases, count):
    """Return all ``cases`` under `make deep`, and otherwise the first ``count``."""
    return list(cases) if IS_DEEP else list(cases)[:count]


def is_deep_only(item):
    """Return True if `deep_only` applies to a collected test."""
    case = item.name.removeprefix(item.originalname)[1:-1]
    return any(
        (not mark.args or item.originalname in mark.args)
        and case in mark.kwargs.get("cases", [case])
        for mark in item.iter_markers(deep_only.name)
    )
