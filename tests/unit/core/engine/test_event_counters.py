"""Every event type is either counted or explicitly excluded."""

from typing import get_args

from meshnet.core.engine.event_counters import _COUNTED, EventCounts
from meshnet.errors import CloseCode
from meshnet.events import (
    ChannelChanged,
    ChannelFound,
    ChannelMerged,
    ChannelReady,
    ContentIgnored,
    Event,
    JoinRequested,
    LinkLost,
    LinkRefused,
    MembersChanged,
    MessageAnswered,
    MessageReceived,
    MtuDiffered,
    ProbeAnswered,
    RoutesChanged,
    SessionAnswered,
    SessionMoved,
    StateSynced,
    TagsChanged,
    UpdatesKept,
    UpdatesLost,
)
from support.samples import ALICE, endpoint

NOT_COUNTED = {
    MtuDiffered,
    LinkRefused,
    ProbeAnswered,
    RoutesChanged,
    SessionAnswered,
    SessionMoved,
    ContentIgnored,
    MessageReceived,
    MessageAnswered,
    ChannelChanged,
    ChannelReady,
    ChannelMerged,
    ChannelFound,
    StateSynced,
    TagsChanged,
    UpdatesKept,
    UpdatesLost,
    MembersChanged,
    JoinRequested,
}


def test_every_event_type_is_counted_or_excluded() -> None:
    assert set(_COUNTED) | NOT_COUNTED == set(get_args(Event))


def test_counters_start_at_zero_and_increment() -> None:
    counts = EventCounts()
    assert set(counts.counters.values()) == {0}
    counts.count(LinkLost(ALICE.name, "why"))
    assert counts.counters["links_lost"] == 1
    assert sum(counts.counters.values()) == 1


def test_rejections_are_counted_by_code_and_side() -> None:
    counts = EventCounts()
    for by_peer in (True, True, False):
        counts.count(LinkRefused(endpoint(1), True, "why", CloseCode.TIMEOUT, by_peer))
    counts.count(LinkRefused(endpoint(1), True, "why", None, False))
    assert counts.refused == {
        (CloseCode.TIMEOUT, "them"): 2,
        (CloseCode.TIMEOUT, "us"): 1,
        (None, "us"): 1,
    }
