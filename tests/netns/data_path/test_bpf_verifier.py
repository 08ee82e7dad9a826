"""The kernel accepts the flow cache's programs exactly where it accepts a trivial one."""

import errno

import pytest

from meshnet.linux.flow_cache.cache import FlowCache
from meshnet.linux.flow_cache.programs import Program
from netns.fixtures.tools import in_namespace
from support.flow_cache import find_unavailability


def find_load_error(site, **options):
    try:
        in_namespace(site.box(), lambda: FlowCache("none", **options).close())
    except OSError as error:
        return error
    return None


@pytest.mark.parametrize("has_shortcut", [False, True])
def test_cache_loads_unless_the_probe_rules_it_out(site, has_shortcut):
    """This test never skips, so it also detects a probe that wrongly skips the other tests."""
    error = find_load_error(site, has_shortcut=has_shortcut)
    assert bool(error) == bool(find_unavailability()), error


def test_rejected_program_is_no_reason_to_skip(site, monkeypatch):
    if reason := find_unavailability():
        pytest.skip(f"not on this machine: {reason}")
    monkeypatch.setattr(Program, "parse", lambda *_: None)  # A register stays uninitialised.
    assert find_load_error(site).errno == errno.ENOEXEC
    assert find_unavailability.__wrapped__() == ""
