"""Reconciles the Secret ``meshnet``: the operator's fields, and the keyring that nodes derive.

The operator sets ``key`` or ``password``, and optionally ``pause-after``. The nodes maintain
``keyring``. Any node may write, because the API server rejects an update of a stale version.

Unless the operator has set either field, the nodes set one: to the secret in the pods' options, or
else to a generated key.
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Mapping

from meshnet.errors import ConfigError
from meshnet.features.kubernetes.membership.keyring import (
    PAUSE_AFTER_ACCEPT,
    PAUSE_AFTER_OFFER,
    Keyring,
    MeshSecret,
    create_keyring,
    format_secret,
    pack_keyring,
    parse_keyring,
)
from meshnet.ports import Rng
from meshnet.settings.secret_files import parse_secret
from meshnet.values import Value
from meshnet.wire.identity import PSK_BYTES

SECRET_NAME = "meshnet"
KEY, PASSWORD, PAUSE_AFTER, KEYRING = FIELDS = "key", "password", "pause-after", "keyring"
# The keyring repeats the password, and a Secret holds at most 1 MiB.
MAX_VALUE_BYTES = 4096


class SecretPlan(Value, secret=("data",)):
    """The ``data`` that the Secret should hold, and the keyring to apply once it does.

    ``error`` describes an invalid field; ``keyring`` is None only then. ``is_pending`` is True if
    the next step of a rotation waits for other nodes.
    """

    data: Mapping[str, str]
    keyring: Keyring | None
    error: str = ""
    is_pending: bool = False


def plan_secret(
    data: Mapping[str, str],
    local: Keyring | None,
    applied_by_all: str,
    wall_now: float,
    rng: Rng,
    proposed: MeshSecret | None = None,
    overlay_mtu: int = 0,
) -> SecretPlan:
    """Decide what the Secret should hold, given its base64 ``data`` and this node's keyring.

    ``applied_by_all`` is the revision that all nodes have applied, or "" if there is none.
    ``proposed`` is a secret from the pods' options, which yields to the operator's in the Secret.
    ``overlay_mtu`` applies only if there is no keyring yet.
    """
    stored = keyring = _read_keyring(data)
    if local is not None and (stored is None or local.supersedes(stored, wall_now)):
        keyring = local.replaced(is_automatic=False)
    try:
        requested, pause_after = _read_requested(data), _read_pause(data)
        # A value that a node wrote yields to the operator's, and to a superseding keyring.
        is_outranked = len(requested) > 1 or keyring is not stored
        if stored is not None and stored.is_automatic and is_outranked:
            requested = [secret for secret in requested if secret != stored.target]
        if len(requested) > 1:
            raise ConfigError(f"it has both {KEY} and {PASSWORD}; remove one of them")
    except ConfigError as error:
        return SecretPlan(_write_keyring(data, keyring), keyring, str(error))
    if keyring is None:
        first = requested[0] if requested else proposed or rng(PSK_BYTES)
        keyring = create_keyring(first, wall_now, rng).replaced(overlay_mtu=overlay_mtu)
    is_automatic = not requested or (keyring.is_automatic and requested == [keyring.target])
    target = requested[0] if requested else keyring.target
    may_advance = keyring.revision == applied_by_all
    if is_automatic and may_advance and proposed is not None:
        target = proposed
    kind, text = format_secret(target)
    data = {field: value for field, value in data.items() if field not in {KEY, PASSWORD} - {kind}}
    if requested != [target]:
        data[kind] = _encode(text)
        if stored is None and not pause_after and (pause_after := keyring.pause_after):
            data[PAUSE_AFTER] = _encode(pause_after)
    keyring = keyring.replaced(pause_after=pause_after)
    if may_advance:
        keyring = keyring.advance(target, rng)
    if is_automatic:
        keyring = keyring.replaced(is_automatic=True)
    is_pending = keyring.advance(target, rng) != keyring
    return SecretPlan(_write_keyring(data, keyring), keyring, is_pending=is_pending)


def check_storable(secret: MeshSecret) -> None:
    """Raise ConfigError unless a field of the Secret can hold ``secret`` unchanged."""
    kind, text = format_secret(secret)
    with contextlib.suppress(ConfigError, UnicodeError):
        if _read_requested({kind: _encode(text)}) == [secret]:
            return
    raise ConfigError(f"invalid password: expected one line of at most {MAX_VALUE_BYTES} bytes")


def _read_requested(data: Mapping[str, str]) -> list[MeshSecret]:
    return [
        parse_secret(field, _decode(data, field), is_key=field == KEY)
        for field in (KEY, PASSWORD)
        if data.get(field)
    ]


def _read_pause(data: Mapping[str, str]) -> str:
    text = _decode(data, PAUSE_AFTER).decode("utf-8-sig", "replace").strip()
    if text not in ("", PAUSE_AFTER_ACCEPT, PAUSE_AFTER_OFFER):
        raise ConfigError(f"{PAUSE_AFTER}: expected {PAUSE_AFTER_ACCEPT} or {PAUSE_AFTER_OFFER}")
    return text


def _read_keyring(data: Mapping[str, str]) -> Keyring | None:
    """Return the stored keyring, or None if it is missing or damaged."""
    with contextlib.suppress(ValueError, RecursionError):
        return parse_keyring(json.loads(base64.b64decode(data.get(KEYRING) or "")))
    return None


def _write_keyring(data: Mapping[str, str], keyring: Keyring | None) -> Mapping[str, str]:
    # An equal keyring keeps its encoding, so that two releases do not rewrite each other's.
    if keyring is None or keyring == _read_keyring(data):
        return data
    return {**data, KEYRING: _encode(json.dumps(pack_keyring(keyring)))}


def _decode(data: Mapping[str, str], field: str) -> bytes:
    content = base64.b64decode(data.get(field) or "")
    if len(content) > MAX_VALUE_BYTES:
        raise ConfigError(f"{field}: the value is too large: the limit is {MAX_VALUE_BYTES} bytes")
    return content


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
