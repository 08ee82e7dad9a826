"""The shipped roster rules agree with `support.roster_model`, and have the model's properties.

The model's world runs on the shipped rules, each result of which is compared with the model's.
"""

import functools
import random
from unittest import mock

import pytest

from meshnet.core.roster.decisions import build_eviction, find_invitations, redeem
from meshnet.core.roster.gate import Outbox
from meshnet.core.roster.rules import Roster
from meshnet.wire.crypto import blake2s
from meshnet.wire.identity import Identity
from meshnet.wire.messages import parse_batch
from meshnet.wire.roster import Admission, Eviction, Invitation, Promotion, Record, parse_record
from meshnet.wire.roster_messages import Join
from support import roster_model as model
from support.matrix import expand_seed, seeds
from support.roster_model import ADMIT, EVICT, INVITE, PROMOTE, evaluate
from support.roster_model import build_eviction as build_model_eviction
from support.roster_model import credential as list_model_credential
from support.roster_model import merge as merge_in_model
from support.rosters import OWNER, RECOVERY_KEY, build_roster, sign

SYMBOLS: dict[bytes, model.Record] = {}


@functools.cache
def get_key(symbol: str) -> Identity:
    return RECOVERY_KEY if symbol == model.OWNER else Identity.of_seed(blake2s(symbol.encode()))


@functools.cache
def encode(record: model.Record) -> Record:
    """Return the signed record for a symbolic one."""
    host = get_key(record.host).name
    key = get_key(record.invitation).public_key if record.invitation else b""
    body = {
        PROMOTE: Promotion(host),
        INVITE: Invitation(key, uses=int(record.invitation == "once")),
        ADMIT: Admission(host, "", key, get_key(record.issuer or record.signer).name),
        EVICT: Eviction(
            frozenset([host] if record.host else []),
            frozenset([key] if key else []),
            frozenset(encode(each).id for each in record.keep),
        ),
    }[record.kind]
    signed = sign(get_key(record.signer), body)
    SYMBOLS[signed.id] = record
    return signed


def decode(ids) -> frozenset[model.Record]:
    return frozenset(SYMBOLS[id_] for id_ in ids)


def encode_all(records) -> list[Record]:
    return sorted(map(encode, records), key=lambda record: record.id)


def load(host: str, store) -> Roster:
    return build_roster(encode_all(store), get_key(host).name)


def merge_and_compare(host: str, roster: Roster, batch: list[Record]) -> None:
    """Merge a batch into a roster, and compare the result with the model's."""
    store, received = decode(roster.stored), decode(record.id for record in batch)
    members, digest, ids = set(roster.members), roster.digest, set(roster.records)
    change, expected = roster.merge(batch), evaluate(store | received)
    assert decode(roster.records) == expected.records
    assert roster.admins == {get_key(each).name for each in expected.admins}
    assert roster.members.keys() == {get_key(each).name for each in expected.members}
    assert set(change.joined) == roster.members.keys() - members
    assert set(change.left) == members - roster.members.keys()
    assert (roster.digest == digest) == (roster.records.keys() == ids)
    stored = decode(roster.stored)
    assert stored - store <= decode(record.id for record in change.records), "it is not persisted"
    assert stored >= merge_in_model(host, store, received)
    for extra in stored - expected.records:
        is_own_use = (extra.signer, extra.invitation) == (host, "once")
        assert is_own_use or (extra.kind, extra.host) == (ADMIT, host)


@functools.lru_cache(maxsize=1 << 14)
def merge(host: str, store, received):
    if received <= store:
        return store
    merge_and_compare(host, roster := load(host, store), encode_all(received))
    return decode(roster.stored)


@functools.lru_cache(maxsize=1 << 14)
def list_credential(host: str, store, peer: str):
    records = decode(each.id for each in load(host, store).list_credential(get_key(peer).name))
    expected = list_model_credential(host, store, peer)
    assert records >= expected
    assert all(extra.host in (host, peer) for extra in records - expected)
    return records


def compare_eviction(signer: str, target: str, store) -> model.Record:
    expected, roster = build_model_eviction(signer, target, store), load(signer, store)
    hosts, invitations = [get_key(target).name], encode(expected).body.invitations
    assert invitations <= find_invitations(roster, hosts)
    # The model also keeps the target's own admission, which the eviction ends regardless.
    record = expected._replace(keep=expected.keep - model.own_admissions(target, expected.keep))
    assert build_eviction(roster, hosts, invitations) == encode(record).body
    return record


def compare_redemptions(world: model.World) -> None:
    invitations = sorted(record for record in world.signed if record.kind == INVITE)
    for host, store in zip(world.hosts, world.stores, strict=True):
        roster, expected = load(host, store), evaluate(store)
        for invite in invitations:
            join = Join(get_key("Z").name, "", get_key(invite.invitation).public_key, b"")
            decision = redeem(roster, join, 0)
            is_open = host in expected.admins and invite in expected.records
            if is_open and model.may_redeem(host, invite, world.signed):
                admission = model.Record(ADMIT, host, "Z", invite.invitation, invite.signer)
                assert decision == encode(admission).body
            else:
                assert not isinstance(decision, Admission)


def compare_batch_orders(world: model.World, rng: random.Random) -> None:
    """Deliver all records twice, in random batches, to one roster that is never reloaded."""
    host, records = rng.choice(world.hosts), encode_all(world.signed) * 2
    roster = load(host, ())
    rng.shuffle(records)
    while records:
        size = rng.choice([1, 1, 1, 2, 5])
        merge_and_compare(host, roster, records[:size])
        del records[:size]


def compare_transfer(world: model.World) -> None:
    """Send a roster to an empty one, which drops each record that arrives too early."""
    expected, outbox, roster = evaluate(world.signed), Outbox(RECOVERY_KEY.name), load("Z", ())
    outbox.add(encode_all(expected.records))
    while outbox:
        for raw in parse_batch(outbox.pop()[1]):
            roster.merge(roster.select_valid([parse_record(raw, OWNER)]))
    assert decode(roster.records) == expected.records


@pytest.fixture(autouse=True)
def _use_shipped_rules():
    rules = {"merge": merge, "credential": list_credential, "build_eviction": compare_eviction}
    with mock.patch.multiple(model, **rules):
        yield


@pytest.mark.parametrize("batch", seeds(1, first=0))
@pytest.mark.parametrize("scenario", model.SCENARIOS)
def test_rules_agree_with_the_model_on_random_histories(scenario: str, batch: int) -> None:
    for seed in expand_seed(batch, 10):
        world, trace = model.build_world(*model.SCENARIOS[scenario]), []
        try:
            for action, world in model.iter_history(world, seed):  # noqa: B020
                trace.append(model.describe(action))
                model.check(world)
                compare_redemptions(world)
            compare_batch_orders(world, random.Random(seed))
            compare_transfer(world)
        except AssertionError as error:
            error.add_note(f"seed {seed}: {'; '.join(trace)}")
            raise
