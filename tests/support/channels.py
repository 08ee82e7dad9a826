"""One peer's channels without links, disk or clock, and helpers to craft fragments."""

from collections.abc import Callable, Mapping
from typing import Any, Concatenate

from meshnet.core.gossip.channels.fold import ignore_bad_entry
from meshnet.core.gossip.channels.manager import (
    BadEntry,
    ChannelManager,
    ManagerEvent,
    OpenChannel,
)
from meshnet.core.gossip.state.events import Changed
from meshnet.core.gossip.state.fragments import Fragment, sign_fragment
from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.core.gossip.state.replica import Replica
from meshnet.core.gossip.sync.exchange import Gossip
from meshnet.crdt import Counter, Lattice, LwwMap, LwwRegister, Origin, OrMap, OrSet
from meshnet.events import ChannelChanged
from meshnet.ids import ChannelId
from meshnet.wire.identity import Identity
from support.samples import ALICE, NETWORK_ID

ALL_TYPES: list[type[Lattice[Any]]] = [LwwRegister, LwwMap, OrSet, OrMap, Counter]


def build_signed_fragment(
    who: Identity,
    channel: ChannelId,
    entries: Mapping[bytes, bytes] | MerkleTree,
    sequence: int = 1,
) -> Fragment:
    """Return a validly signed fragment with arbitrary entries."""
    tree = entries if isinstance(entries, MerkleTree) else MerkleTree.from_entries(entries.items())
    return sign_fragment(who, NETWORK_ID, channel, tree, incarnation=1, sequence=sequence)


def fold_from_scratch[LatticeT: Lattice[Any]](
    replica: Replica, channel: ChannelId, kind: type[LatticeT]
) -> LatticeT:
    """Compute a channel's value from scratch, as a newly joined peer would."""
    value = kind()
    for writer, fragment in replica.channel(channel).items():
        value.apply(kind.from_entries(dict(fragment.tree), writer, ignore_bad_entry))
    return value


def get_visible_state(value: Lattice[Any]) -> dict[Any, Any]:
    """Return a CRDT's user-visible state as a dict to which `replay` can apply changes."""
    if isinstance(value, OrSet):
        return dict.fromkeys(value, True)
    if isinstance(value, LwwMap | OrMap):
        return dict(value.items())
    assert isinstance(value, LwwRegister | Counter)
    return {"": value.value}


def replay(view: dict[Any, Any], change: Any) -> None:
    """Apply a change event to ``view``, asserting that its old value matches the view."""
    if hasattr(change, "element"):
        key, before, after = change.element, not change.present or None, change.present or None
    else:
        key, before, after = getattr(change, "key", ""), change.before, change.after
    assert view.get(key) == before, f"{change} does not match the current value {view.get(key)!r}"
    if after is None and key != "":
        view.pop(key, None)
    else:
        view[key] = after


class Member:
    """One peer's `Gossip` and `ChannelManager`, to which a test passes fragments directly."""

    def __init__(
        self, who: Identity = ALICE, *, durable: bool = False, generation: int = 1
    ) -> None:
        self.who = who
        self.gossip = Gossip(
            who,
            NETWORK_ID,
            incarnation=1,
            first_sequence=generation << 40,
            announces_link=lambda _writer, _peer: False,
            is_alive=lambda _peer: False,
        )
        self.channels = ChannelManager(self.gossip, Origin(who.name, generation), durable=durable)
        self.events: list[ManagerEvent] = []

    def receive_fragment(self, channel: ChannelId, fragment: Fragment) -> None:
        """Deliver another peer's fragment and process the resulting events."""
        self.gossip.publish(channel, fragment)
        self.process_events()

    def process_events(self) -> None:
        while (event := self.gossip.next_event()) is not None:
            if isinstance(event, Changed):
                self.channels.handle_change(event)
        while (channel_event := self.channels.next_event()) is not None:
            self.events.append(channel_event)

    def update[LatticeT: Lattice[Any], **P](
        self,
        opened: OpenChannel[LatticeT],
        mutator: Callable[Concatenate[LatticeT, Origin, P], LatticeT],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> int:
        delta = mutator(opened.value, self.channels.origin, *args, **kwargs)
        ticket = self.channels.update(opened, delta)
        self.process_events()
        return ticket

    def catch_up(self, now: float = 0.0) -> None:
        """Run all background work that is due at ``now``."""
        while (at := self.channels.next_work_at(now)) is not None and at <= now:
            self.channels.work(now)
        self.process_events()

    def flush(self, *, write_error: str = "") -> list[bytes]:
        """Sign pending changes and return the journal records.

        If an error message is passed, report the write as failed.
        """
        self.channels.flush(may_block=True)
        records = self.channels.records_to_write()
        if write_error:
            self.channels.write_failed(write_error)
        else:
            self.channels.write_done()
        self.process_events()
        return records

    def get_events[E](self, kind: type[E]) -> list[E]:
        return [event for event in self.events if isinstance(event, kind)]

    @property
    def bad_entries(self) -> list[BadEntry]:
        return self.get_events(BadEntry)

    @property
    def changes(self) -> list[Any]:
        return [change for event in self.get_events(ChannelChanged) for change in event.changes]
