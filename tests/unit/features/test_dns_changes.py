"""The DNS change feed keeps the encoding of the last release, whose node may start this server."""

from typing import get_args

from meshnet.features.dns import changes

EVENTS = [
    ("reachable", ["a"], changes.ServedHosts(["a"])),
    ("restarting", ["a"], changes.RestartingHosts(["a"])),
    ("syncing", False, changes.SyncStatus(False)),
    ("locked", True, changes.LockStatus(True)),
    ("undescribed", ["0a200001"], changes.UndescribedAddresses(["0a200001"])),
    ("expected", [["web", "shop"]], changes.ExpectedServices([["web", "shop"]])),
    ("balancing", None, changes.BalancerStatus(None)),
    ("policy", [True, False], changes.ResolutionPolicy(is_unscoped=True, merges_hosts=False)),
    ("owners", [["00", "ff", "a"]], changes.AddressOwners([["00", "ff", "a"]])),
    ("private", {"db": None}, changes.PrivateEndpoints({"db": None})),
    ("followed", ["docker"], changes.FollowedRuntimes(["docker"])),
    ("listed", ["a", {"e0": None}], changes.HostRecords(host="a", records={"e0": None})),
]


def test_every_change_has_its_released_encoding():
    assert {type(change) for _, _, change in EVENTS} == set(get_args(changes.Change))
    for name, value, change in EVENTS:
        assert changes.pack_change(change) == (name, value)
        assert changes.parse_change(name, value) == change


def test_event_of_a_later_release_is_skipped():
    assert changes.parse_change("later", []) is None
