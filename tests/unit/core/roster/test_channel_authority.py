"""Who may write a locked mesh's channels, and when a frozen fragment ends (wire.md section 8.6)."""

import pytest

from meshnet.core.gossip.state.merkle import MerkleTree
from meshnet.crdt.record_map import pack_marker_key
from meshnet.ids import COMMANDED_SERVICES, POLICIES, SERVICES, ChannelId
from support.rosters import BASE, LOCK, RECOVERY_KEY, create_locked_engine, evict, promote
from support.samples import ALICE, BOB, CAROL, identity
from support.scripted_peer import create_engine

ADMIN, MEMBER, OUTSIDER, SECOND_ADMIN = ALICE, BOB, CAROL, identity(4)
EVERYONE = [ADMIN, MEMBER, OUTSIDER]
ORDINARY = ChannelId("notes", "record-map")
PERMANENT = [POLICIES, SERVICES, COMMANDED_SERVICES]
UNLOCKED = [record for record in BASE if record != LOCK]
BY_OWNER = evict(RECOVERY_KEY, SECOND_ADMIN.name)
BY_ADMIN = evict(ADMIN, OUTSIDER.name)


class Host:
    """An engine whose replica the test fills directly."""

    def __init__(self, records=BASE) -> None:
        components = create_locked_engine(records).parts
        self.authority = components.authority
        self.gate = components.gate
        self.replica = components.gossip.replica

    def store(self, channel, writer, *keys: bytes) -> None:
        tree = MerkleTree.from_entries((key, b"value") for key in keys or [b"key"])
        self.replica.put(channel, create_engine(writer).parts.gossip.sign(channel, tree))

    def list_permitted(self, channel):
        return [each for each in EVERYONE if self.authority.may_write(channel, each.name)]


def build_marker(record, prefix="/adopted/") -> bytes:
    return pack_marker_key(prefix + record.id.hex())


@pytest.mark.parametrize(
    ("channel", "before", "after"),
    [
        (ORDINARY, [ADMIN, MEMBER], [ADMIN, MEMBER]),
        (POLICIES, [ADMIN], [ADMIN]),
        (COMMANDED_SERVICES, [ADMIN], [ADMIN]),
        (SERVICES, [ADMIN], [ADMIN, MEMBER]),
    ],
)
def test_writers_before_and_after_the_commanded_services_move(channel, before, after):
    host = Host()
    host.store(SERVICES, ADMIN)
    host.store(POLICIES, ADMIN)
    assert host.list_permitted(channel) == before
    host.store(COMMANDED_SERVICES, ADMIN)
    assert host.list_permitted(channel) == after


@pytest.mark.parametrize("channel", [ORDINARY, *PERMANENT])
def test_evicted_admin_may_write_nothing(channel):
    authority = Host([*BASE, promote(SECOND_ADMIN.name), BY_OWNER]).authority
    assert not authority.may_write(channel, SECOND_ADMIN.name)
    assert not authority.is_exempt(channel, SECOND_ADMIN.name)


@pytest.mark.parametrize("channel", [ORDINARY, *PERMANENT])
def test_password_suffices_until_the_lock(channel):
    host = Host(UNLOCKED)
    host.store(channel, OUTSIDER)
    assert host.list_permitted(channel) == EVERYONE
    assert host.authority.list_disqualified(channel) == []


def test_host_without_a_password_restricts_writers_before_the_lock_but_deletes_nothing():
    host = Host(UNLOCKED)
    host.gate.requires_lock = False
    host.store(POLICIES, MEMBER)
    assert host.list_permitted(POLICIES) == [ADMIN]
    assert host.authority.list_disqualified(POLICIES) == []


@pytest.mark.parametrize("channel", [ORDINARY, *PERMANENT])
def test_only_an_admins_permanent_fragments_are_exempt_from_the_shared_limits(channel):
    authority = Host().authority
    exempt = [each for each in EVERYONE if authority.is_exempt(channel, each.name)]
    assert exempt == ([] if channel == ORDINARY else [ADMIN])


@pytest.mark.parametrize("channel", [ORDINARY, *PERMANENT])
def test_markers_alone_do_not_start_a_feature(channel):
    host = Host()
    host.store(channel, ADMIN, build_marker(LOCK))
    assert host.authority.is_unused(channel) == (channel in (POLICIES, SERVICES))
    host.store(channel, MEMBER, build_marker(LOCK), b"record")
    assert not host.authority.is_unused(channel)


@pytest.mark.parametrize(
    ("channel", "records", "frozen"),
    [
        (POLICIES, [LOCK, BY_OWNER], {MEMBER.name, OUTSIDER.name}),
        (COMMANDED_SERVICES, [LOCK, BY_OWNER], {MEMBER.name, OUTSIDER.name}),
        (SERVICES, [LOCK, BY_OWNER, BY_ADMIN], {OUTSIDER.name}),
    ],
)
def test_frozen_fragments_stay_until_every_record_is_adopted(channel, records, frozen):
    host = Host([*BASE, BY_OWNER, BY_ADMIN])
    for writer in EVERYONE:
        host.store(channel, writer)
    for adopted in range(len(records) + 1):
        host.store(channel, ADMIN, *map(build_marker, records[:adopted]))
        assert set(host.authority.list_disqualified(channel)) == frozen
        assert set(host.authority.list_unadopted(channel)) == set(records[adopted:])
        host.authority.drop_adopted(channel)
    assert host.replica.channel(channel).keys() == {each.name for each in EVERYONE} - frozen


@pytest.mark.parametrize(
    ("channel", "writer", "prefix", "unadopted"),
    [
        (POLICIES, SECOND_ADMIN, "/adopted/", []),
        (POLICIES, MEMBER, "/adopted/", [LOCK]),
        (POLICIES, ADMIN, "/adopting/", [LOCK]),
        (SERVICES, ADMIN, "/adopted/", [LOCK]),
    ],
)
def test_only_an_admins_marker_in_the_same_channel_adopts(channel, writer, prefix, unadopted):
    host = Host([*BASE, promote(SECOND_ADMIN.name)])
    host.store(channel, writer, build_marker(LOCK, prefix))
    assert host.authority.list_unadopted(POLICIES) == unadopted


def test_adopter_is_the_admin_that_signed_or_claimed_the_record():
    host = Host([*BASE, promote(SECOND_ADMIN.name), BY_ADMIN])
    host.store(POLICIES, ADMIN, build_marker(LOCK))
    for writer in (SECOND_ADMIN, MEMBER):
        host.store(POLICIES, writer, build_marker(LOCK, "/adopting/"))
    assert list(host.authority.list_adopters(BY_ADMIN)) == [ADMIN.name]
    assert list(host.authority.list_adopters(LOCK)) == [SECOND_ADMIN.name]
    assert not host.authority.list_adopters(evict(MEMBER, OUTSIDER.name))
