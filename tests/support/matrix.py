"""Chooses the cases and the seeds of a test: a sample, those of `make deep`, or a fresh seed."""

import os

import pytest

IS_DEEP = os.environ.get("DEEP") == "1"
SEARCH_SEED = int(os.environ["SEED"]) if "SEED" in os.environ else None
"""The only seed that runs, in `make search` and in the command that reproduces its failure."""
_MIN_DEEP_SEEDS = 3

deep_only = pytest.mark.deep_only
"""Deselects a test except under `make deep`, because a skip would count as a failure in CI.

On a class, ``@deep_only(NAME, ...)`` applies to the named tests, which it may inherit.
``@deep_only(cases=[ID, ...])`` applies to those cases of a parametrised test.
"""

search_only = pytest.mark.search_only
"""Deselects a test except under `make search`. A test with seeds uses ``seeds(0)`` instead."""


def sample(cases, count):
    """Return all ``cases`` under `make deep`, and otherwise the first ``count``."""
    return list(cases) if IS_DEEP else list(cases)[:count]


def seeds(count, *, first=1, found=()):
    """Return the seeds of a randomised test: ``count`` consecutive ones, from ``first``.

    `make deep` runs at least three, and also those that have ``found`` a fault. With a ``count``
    of 0, it runs only the latter, and leaves all other seeds to `make search`.
    """
    if SEARCH_SEED is not None:
        return [SEARCH_SEED]
    if not count:  # pytest would report a test without parameters as skipped.
        return list(found) if IS_DEEP and found else [pytest.param(first, marks=search_only)]
    if IS_DEEP:
        return sorted({*range(first, first + max(count, _MIN_DEEP_SEEDS)), *found})
    return list(range(first, first + count))


def expand_seed(seed, count):
    """Return ``count`` seeds that no other ``seed`` expands to, for a test with short runs."""
    return range(seed * count, (seed + 1) * count)


def is_searched(item):
    """Return True if `make search` runs a collected test."""
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    has_seed = any(each is SEARCH_SEED for each in parameters)
    return has_seed or is_search_only(item) or item.get_closest_marker("hypothesis") is not None


def is_search_only(item):
    """Return True if `search_only` applies to a collected test."""
    return item.get_closest_marker(search_only.name) is not None


def is_deep_only(item):
    """Return True if `deep_only` applies to a collected test."""
    marks = list(item.iter_markers(deep_only.name))
    for mark in marks:
        assert all(hasattr(item.cls, name) for name in mark.args), f"{mark} names an unknown test"
    case = item.name.removeprefix(item.originalname)[1:-1]
    return any(
        (not mark.args or item.originalname in mark.args)
        and case in mark.kwargs.get("cases", [case])
        for mark in marks
    )
