"""Chooses between a full test matrix, under `make deep`, and a sample of it."""

import os

IS_DEEP = os.environ.get("DEEP") == "1"


def sample(cases, count):
    """Return all ``cases`` under `make deep`, and otherwise the first ``count``."""
    return list(cases) if IS_DEEP else list(cases)[:count]


def deep_only(test):
    """Collect a test only under `make deep`. A skip would count as a failure in CI."""
    test.__test__ = IS_DEEP
    return test
