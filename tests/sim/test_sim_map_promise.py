"""The promise on maps (docs/guides/library.md) holds in random histories of real engines."""

import pytest

from meshnet.core.gossip.channels.manager import ChannelManager
from meshnet.core.gossip.sync.exchange import Confirmations
from meshnet.core.gossip.sync.snapshots import Snapshots
from meshnet.core.roster.authority import ChannelAuthority
from meshnet.crdt import OrMap
from meshnet.crdt.dot_store import dot_to_range
from meshnet.crdt.puts import get_key, get_value
from support.map_history import MapHistory
from support.matrix import deep_only, seeds


def find_violations(seed):
    """Return the ways in which a history breaks the promise. Odd seeds have a locked mesh."""
    history = MapHistory(seed, is_locked=bool(seed % 2))
    for _ in range(6):
        history.run_round()
    history.finish()
    return history.violations


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
def test_the_contents_belong_to_the_map(seed):
    assert not find_violations(seed)


def adopt_with_new_dots(manager, opened, delta, adopt=ChannelManager.adopt):
    for dot, put in list(delta._dots.live.items()):
        adopt(manager, opened, opened.value.put(manager.origin, get_key(put), get_value(put)))
        delta._dots._remove_all(dot_to_range(dot), None)
    return adopt(
        manager, opened, OrMap.from_entries(delta.to_entries(opened.writer), opened.writer)
    )


WITHOUT_RULE = {
    "snapshots": (Snapshots, "_is_safe_alone", lambda *_: True),
    "kept dots": (ChannelManager, "adopt", adopt_with_new_dots),
    "seals": (ChannelAuthority, "seal", lambda _self, eviction: eviction),
    "whole channels": (Confirmations, "get_other_sequences", lambda *_: {}),
}


@deep_only
@pytest.mark.slow
@pytest.mark.parametrize("rule", WITHOUT_RULE)
def test_the_promise_needs_each_rule(rule, monkeypatch):
    monkeypatch.setattr(*WITHOUT_RULE[rule])
    assert any(map(find_violations, range(1, 13)))
