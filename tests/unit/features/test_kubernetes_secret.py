"""Tests how a node interprets the Secret, and when a rotation may continue."""

import base64
import os

import pytest

from meshnet.features.kubernetes.api.records import KubernetesNode
from meshnet.features.kubernetes.membership.keyring import PROVISIONAL_S, Keyring
from meshnet.features.kubernetes.membership.secret import SecretPlan, plan_secret
from meshnet.features.kubernetes.membership.tracker import (
    MINORITY_DELAY_S,
    ORPHAN_GRACE_S,
    ROTATION_GRACE_S,
    Member,
    MemberTracker,
    pack_member,
    parse_member,
)
from meshnet.ids import PEER_NAME_BYTES, PeerName

KEY = bytes(range(32))
KEY_TEXT = base64.b64encode(KEY)
PEERS = [PeerName(bytes([number]) * PEER_NAME_BYTES) for number in range(1, 4)]


def encode(fields: dict[str, bytes]) -> dict[str, str]:
    return {name: base64.b64encode(value).decode() for name, value in fields.items()}


def plan(data: dict[str, str], local: Keyring | None = None, now: float = 0.0) -> SecretPlan:
    return plan_secret(data, local, local.revision if local else "", now, os.urandom)


def finish(start: SecretPlan, fields: dict[str, bytes]) -> SecretPlan:
    """Patch the Secret, and let a one-node cluster poll it until nothing changes."""
    current = start.replaced(data={**start.data, **encode(fields)})
    while (following := plan(current.data, current.keyring)) != current:
        current = following
    return current


@pytest.mark.parametrize(
    ("field", "value", "expected"),
    [
        ("key", KEY_TEXT, KEY),
        ("key", b"\xef\xbb\xbf\r\n" + KEY_TEXT + b"\r\n", KEY),
        ("password", b"\n\nopen sesame\r\nsecond line", "open sesame"),
        ("password", "s\u00e9same\r\n".encode("utf-16"), "s\u00e9same"),
    ],
)
def test_a_value_is_read_like_a_file(field: str, value: bytes, expected: object) -> None:
    result = plan(encode({field: value}))
    assert result.keyring.secrets == (expected,)
    assert result.data[field] == encode({field: value})[field]


@pytest.mark.parametrize(
    "fields",
    [
        {"key": b"hunter2"},
        {"key": KEY},
        {"password": b"\n"},
        {"password": b"hunter2\xff"},
        {"password": b"hunter2" * 1000},
        {"key": KEY_TEXT, "password": b"hunter2"},
        {"key": KEY_TEXT, "pause-after": b"hunter2"},
    ],
)
def test_an_invalid_value_changes_nothing(fields: dict[str, bytes]) -> None:
    fresh = plan(encode(fields))
    assert (fresh.keyring, fresh.data) == (None, encode(fields))
    assert fresh.error
    assert "hunter2" not in fresh.error
    running = plan({})
    data = {"keyring": running.data["keyring"], **encode(fields)}
    assert plan(data, running.keyring) == SecretPlan(data, running.keyring, fresh.error)


def test_a_password_replaces_the_generated_key() -> None:
    result = finish(plan({}), {"password": b"sesame"})
    assert result.keyring.secrets == ("sesame",)
    assert result.data.keys() == {"password", "keyring"}
    assert "sesame" not in repr(result)


@pytest.mark.parametrize(
    ("step", "secrets"), [(b"accept", ("old", "new")), (b"offer", ("new", "old"))]
)
def test_a_pause_holds_even_if_the_secret_is_emptied(step: bytes, secrets: tuple[str, str]) -> None:
    paused = finish(plan(encode({"password": b"old"})), {"password": b"new", "pause-after": step})
    restored = finish(paused.replaced(data={}), {})
    assert paused.keyring.secrets == restored.keyring.secrets == secrets
    assert finish(restored, {"pause-after": b""}).keyring.secrets == ("new",)


def test_the_running_nodes_overwrite_a_new_hosts_key_unless_it_is_established() -> None:
    running, generated = plan({}, now=0.0), plan({}, now=100.0)
    assert plan(generated.data, running.keyring, 101.0).data == running.data
    assert plan(running.data, generated.keyring, 102.0).keyring == running.keyring
    assert plan(generated.data, running.keyring, 100.0 + PROVISIONAL_S).data == generated.data


def test_a_returning_host_does_not_bring_back_a_revoked_key() -> None:
    old = plan({})
    current = finish(old, {"key": KEY_TEXT})
    assert finish(current.replaced(data=plan({}, old.keyring).data), {}).keyring.secrets == (KEY,)


@pytest.mark.parametrize("damaged", [b"{", b"[]", b'{"secrets": []}', b"[" * 100_000])
def test_a_damaged_keyring_is_restored(damaged: bytes) -> None:
    running = plan(encode({"key": KEY_TEXT}))
    assert finish(running, {"keyring": damaged}) == running


def test_a_proposal_replaces_only_a_value_that_nodes_wrote() -> None:
    def propose(start: SecretPlan, secret: str) -> SecretPlan:
        revision = start.keyring.revision
        return finish(plan_secret(start.data, start.keyring, revision, 0, os.urandom, secret), {})

    generated = plan({})
    assert plan_secret(generated.data, None, "", 0, os.urandom, "first") == generated
    second = propose(propose(generated, "first"), "second")
    assert second.keyring.secrets == ("second",)
    assert second.data == {"keyring": second.data["keyring"], **encode({"password": b"second"})}
    operators = finish(second, {"password": b"third"})
    assert operators.keyring.secrets == ("third",)
    assert propose(operators, "second") == operators


def test_a_member_record_tolerates_new_keys_but_not_other_types() -> None:
    member, key = Member("cluster", "n1", "uid", "r", True), str(PEERS[0])
    assert parse_member(key, pack_member(member)[:-1] + b',"later":1}') == (PEERS[0], member)
    assert parse_member(key, pack_member(member._replace(node=5))) is None
    assert parse_member("no peer", pack_member(member)) is None
    assert parse_member(key, b"\xff") is None


@pytest.mark.parametrize(
    ("reachable", "node_names", "waits_s"),
    [
        (PEERS[1:], "012", None),
        (PEERS[1:], "01", ORPHAN_GRACE_S),
        (PEERS[1:2], "012", ROTATION_GRACE_S),
        ([], "012", MINORITY_DELAY_S),
    ],
)
def test_how_long_a_rotation_waits_for_a_laggard(
    reachable: list[PeerName], node_names: str, waits_s: float | None
) -> None:
    revisions = enumerate(("new", "new", "old"))
    records = {PEERS[i]: Member("cluster", str(i), "uid", rev) for i, rev in revisions}
    tracker = MemberTracker(PEERS[0])
    tracker.update(records, reachable, {n: KubernetesNode(n, "uid") for n in node_names}, 0.0)
    assert tracker.find_revision_applied_by_all((waits_s or 1e6) - 1) == ""
    assert waits_s is None or tracker.find_revision_applied_by_all(waits_s) == "new"
