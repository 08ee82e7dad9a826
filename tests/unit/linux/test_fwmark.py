"""The fwmark table distinguishes a missing kernel feature from a transient failure."""

import errno
import itertools
from unittest.mock import Mock

import pytest

from meshnet.errors import FastPathError
from meshnet.ids import PeerName
from meshnet.linux.fastpath.fwmark import TunnelMarker
from meshnet.linux.firewall import nftables

PEER = PeerName(bytes(range(16)))


@pytest.fixture(autouse=True)
def load(monkeypatch):
    """Replace `nft`, on a host where another process changes the ruleset before each check."""
    monkeypatch.setattr(nftables, "load", load := Mock())
    monkeypatch.setattr(nftables, "lacks_family", lambda _: False)
    monkeypatch.setattr(nftables, "is_dormant", lambda _: True)
    monkeypatch.setattr(nftables, "read_rules", lambda _: [b"rule"])
    monkeypatch.setattr(nftables, "read_generation", itertools.count(10, 10).__next__)
    return load


@pytest.mark.parametrize(
    "error", [OSError(errno.EAGAIN, "cannot fork"), FastPathError("no egress hook")]
)
def test_failure_to_start_nft_is_distinguished_from_a_rejection(load, error):
    load.side_effect = error
    with pytest.raises(type(error)):
        TunnelMarker(PEER, ["vx4"])


def test_unreadable_table_is_rewritten_instead_of_failing_the_fast_path(load, monkeypatch):
    marker = TunnelMarker(PEER, ["vx4"])
    marker.restore()
    assert load.call_count == 1
    responses = [OSError(errno.ENOBUFS, "no buffer space"), [b"rule"]]
    monkeypatch.setattr(nftables, "read_rules", Mock(side_effect=responses))
    marker.restore()
    assert load.call_count == 2
