"""Makes pytest show the values of failed assertions in the checks that several files import."""

from functools import cache

import pytest

_MODULES = ("defaults", "diagnosis", "eviction", "fast_path", "survival")
_MODULES += ("bulk", "plugin_networks", "pod_cluster", "senders")


@cache
def register_shared_tests():
    """Register the modules only once, because pytest rejects one that is already imported."""
    pytest.register_assert_rewrite(*(f"netns.fixtures.{name}" for name in _MODULES))
