"""Reads a policy file; docs/guides/policy.md defines the format."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection
from difflib import get_close_matches
from typing import Any, NamedTuple

from meshnet._util.hostnames import is_in_domain
from meshnet.containers import selectors
from meshnet.containers.labels import is_publishable
from meshnet.containers.selectors import PortRange, Terms
from meshnet.errors import PolicyError
from meshnet.features.dns import DEFAULT_DOMAIN
from meshnet.features.policy.model import Direction
from meshnet.features.policy.native.records import MAX_RECORD_BYTES, pack_guards, pack_policy
from meshnet.features.policy.native.specs import (
    GUARDS,
    PEER_KEYS,
    RULES_KEYS,
    UNGUARDED,
    GuardsSpec,
    PolicySpec,
    RuleSpec,
    is_trusted,
)
from meshnet.settings.text_files import InvalidFileError, decode_text
from meshnet.settings.toml_syntax import KeyPath, find_line, parse_toml
from meshnet.settings.toml_writer import format_key

# The size for which the compiler's speed is measured.
MAX_POLICIES = 1000
# Enough for that many policies of ten rules. With JSON's escapes, it fits in an API request.
MAX_FILE_BYTES = 768 * 1024
# The length of a DNS label, as for most names in Kubernetes.
MAX_NAME_BYTES = 63

_POLICY_KEYS = ("select", *RULES_KEYS.values(), "audit")
# What these keys are called in NetworkPolicy and in firewalls.
_SYNONYMS = {
    **dict.fromkeys(("ingress", "allow", "inbound"), "accept"),
    **dict.fromkeys(("egress", "outbound"), "connect"),
    **dict.fromkeys(("to", "source", "src"), "from"),
    **dict.fromkeys(("from", "destination", "dst"), "to"),
}


class PolicyFile(NamedTuple):
    """The content of a policy file. A top-level key that it omits is None."""

    policies: dict[str, PolicySpec]
    guards: bool | None = None
    unguarded: tuple[Terms, ...] | None = None


class _InvalidValueError(Exception):
    """The value at ``path`` is invalid."""

    def __init__(self, path: KeyPath, cause: str) -> None:
        super().__init__(cause)
        self.path = path


def parse_file(content: bytes | str, filename: str = "") -> PolicyFile:
    """Parse and validate a policy file. Raises PolicyError with the line and the cause."""
    if not isinstance(content, bytes | str):
        raise TypeError(f"expected a file's content as str or bytes, not {type(content).__name__}")
    raw = content if isinstance(content, bytes) else content.encode(errors="surrogatepass")
    text = ""
    try:
        text = decode_text(raw, MAX_FILE_BYTES)
        return _read_document(parse_toml(text))
    except InvalidFileError as error:
        raise build_error(filename, error.line, _explain_error(text, error.cause)) from None
    except _InvalidValueError as error:
        policy = f"[{format_key(str(error.path[0]))}]: " if len(error.path) > 1 else ""
        cause = str(error) if error.path[0] == UNGUARDED else f"{policy}{error}"
        raise build_error(filename, find_line(text, error.path), cause) from None


def build_error(filename: str, line: int, cause: str) -> PolicyError:
    """Return the error for an invalid policy file. ``line`` is 0 if no line is at fault."""
    location = ", ".join(filter(None, (filename, f"line {line}" if line else "")))
    return PolicyError(f"{location}: {cause}" if location else cause, "invalid_policy", line)


def _explain_error(text: str, cause: str) -> str:
    if re.search(r'^ *"?apiVersion"?:', text, re.MULTILINE):
        return "this is a Kubernetes manifest, not TOML; apply it with kubectl"
    if "Cannot declare" in cause:
        return "this table is declared twice; a policy's name must be unique"
    return cause


def _read_document(document: dict[str, Any]) -> PolicyFile:
    names = [name for name in document if name not in (GUARDS, UNGUARDED)]
    if len(names) > MAX_POLICIES:
        cause = f"the file has {len(names)} policies: the limit is {MAX_POLICIES}"
        raise _InvalidValueError((names[MAX_POLICIES],), cause)
    for key in (GUARDS, UNGUARDED):
        if isinstance(document.get(key), dict):
            raise _InvalidValueError((key,), f"{key} is a top-level key; rename the policy")
    guards = _read_boolean((GUARDS,), document[GUARDS]) if GUARDS in document else None
    unguarded = _read_unguarded(document[UNGUARDED]) if UNGUARDED in document else None
    policies = {name: _read_policy(name, document[name]) for name in names}
    return PolicyFile(policies, guards, unguarded)


def _read_unguarded(value: object) -> tuple[Terms, ...]:
    if not isinstance(value, list):
        cause = f'{UNGUARDED} must be a list of selectors, such as ["name=router"]'
        raise _InvalidValueError((UNGUARDED,), cause)
    parsed = []
    for index, text in enumerate(value):
        terms = _read_subjects((UNGUARDED, index), text)
        if not is_trusted(terms):
            cause = f"an image can set any label, so add name=, host= or network= to {text!r}"
            raise _InvalidValueError((UNGUARDED, index), f"{UNGUARDED}: {cause}")
        parsed.append(terms)
    largest = pack_guards(GuardsSpec(unguarded=tuple(parsed), is_off=True))
    _check_size((UNGUARDED,), largest, "use broader ones")
    return tuple(dict.fromkeys(parsed))


def is_valid_name(name: str) -> bool:
    """Return True if a policy can have this name."""
    is_reserved = "/" in name or name in (GUARDS, UNGUARDED)
    is_text = is_publishable(name) and name == name.strip()
    return is_text and not is_reserved and 0 < len(name.encode()) <= MAX_NAME_BYTES


def _read_policy(name: str, table: object) -> PolicySpec:
    if not isinstance(table, dict):
        if name in _POLICY_KEYS:
            raise _InvalidValueError((name,), f"{name} belongs to a policy; put [NAME] above it")
        if isinstance(table, list) and table and isinstance(table[0], dict):
            raise _InvalidValueError((name,), f"a policy is one table; write [{format_key(name)}]")
        raise _InvalidValueError((name,), _describe_unknown_key(name, (GUARDS, UNGUARDED)))
    if not is_valid_name(name):
        expected = f"1 to {MAX_NAME_BYTES} bytes of printable text, without '/' or outer spaces"
        raise _InvalidValueError((name,), f"invalid policy name {name!r}: expected {expected}")
    _check_keys((name,), table, _POLICY_KEYS)
    if "select" not in table:
        example = f'select = "service=db", or "{selectors.ALL_CONTAINERS}" for all containers'
        raise _InvalidValueError((name,), f"the policy {name!r} selects nothing; add {example}")
    select = _read_subjects((name, "select"), table["select"])
    rules = {
        direction: _read_rules((name, key), direction, table[key])
        for direction, key in RULES_KEYS.items()
        if key in table
    }
    if not rules:
        remedy = "add accept or connect; accept = [] refuses all ingress"
        raise _InvalidValueError((name,), f"the policy {name!r} has no effect; {remedy}")
    spec = PolicySpec(select, rules, _read_boolean((name, "audit"), table.get("audit", False)))
    _check_size((name,), pack_policy(spec), "split it into several policies")
    return spec


def _read_subjects(path: KeyPath, value: object) -> Terms:
    terms = _read_string(path, value, "selector", selectors.parse_selector)
    if (selectors.IS_POD, "yes") in terms:
        raise _InvalidValueError(path, "a pod cannot be a subject; use a Kubernetes NetworkPolicy")
    return terms


def _read_rules(path: KeyPath, direction: Direction, value: object) -> tuple[RuleSpec, ...]:
    peer_key = PEER_KEYS[direction]
    expected = f'{path[-1]} must be a list of rules, such as [{{ {peer_key} = "service=api" }}]'
    if not isinstance(value, list):
        raise _InvalidValueError(path, expected)
    rules, parse = [], _parse_destination if direction == "egress" else selectors.parse_peer
    for index, table in enumerate(value):
        if not isinstance(table, dict):
            raise _InvalidValueError((*path, index), expected)
        _check_keys((*path, index), table, (peer_key, "ports"))
        peer, ports = table.get(peer_key), table.get("ports")
        if isinstance(peer, list):
            cause = f"{peer_key} must be one string; write one rule for each peer"
            raise _InvalidValueError((*path, index, peer_key), cause)
        if peer is not None:
            peer = _read_string((*path, index, peer_key), peer, "peer", parse)
        if ports is not None:
            ports = _read_ports((*path, index, "ports"), ports)
        rules.append(RuleSpec(peer, ports))
    return tuple(dict.fromkeys(rules))


def _parse_destination(text: str) -> selectors.RulePeer:
    peer = selectors.parse_destination(text)
    if isinstance(peer, str) and is_in_domain(peer, DEFAULT_DOMAIN):
        raise ValueError("a name of the mesh admits nothing; write a selector such as service=web")
    return peer


def _read_ports(path: KeyPath, value: object) -> tuple[PortRange, ...]:
    if not isinstance(value, list):
        return (_read_port(path, value),)
    if not value:
        raise _InvalidValueError(path, "ports is empty; omit it to allow all, or remove the rule")
    return tuple(dict.fromkeys(_read_port((*path, i), each) for i, each in enumerate(value)))


def _read_port(path: KeyPath, value: object) -> PortRange:
    return _read_string(path, str(value), "port", selectors.parse_ports)


def _read_string[T](path: KeyPath, value: object, what: str, parse: Callable[[str], T]) -> T:
    if not isinstance(value, str):
        raise _InvalidValueError(path, f'a {what} must be one string, such as "name=db,host=h1"')
    try:
        return parse(value)
    except ValueError as error:
        raise _InvalidValueError(path, f"invalid {what} {value!r}: {error}") from None


def _read_boolean(path: KeyPath, value: object) -> bool:
    if not isinstance(value, bool):
        raise _InvalidValueError(path, f"{path[-1]} must be true or false, without quotes")
    return value


def _check_keys(path: KeyPath, table: dict[str, Any], known: Collection[str]) -> None:
    if (key := next((each for each in table if each not in known), None)) is None:
        return
    cause = _describe_unknown_key(key, known)
    if key in (GUARDS, UNGUARDED):
        cause = f"{key} is a top-level key; move it above the first policy"
    elif len(path) == 1 and isinstance(table[key], dict) and "select" in table[key]:
        cause = f"a name with a dot needs quotes; write [{format_key(f'{path[0]}.{key}')}]"
    raise _InvalidValueError((*path, key), cause)


def _describe_unknown_key(key: str, known: Collection[str]) -> str:
    folded = key.strip().lower()
    close = [_SYNONYMS.get(folded), *get_close_matches(folded[:MAX_NAME_BYTES], known, 1)]
    if meant := next((each for each in close if each in known), None):
        return f"unknown key {key!r}; did you mean {meant!r}?"
    return f"unknown key {key!r}; the keys here are {', '.join(known)}"


def _check_size(path: KeyPath, record: bytes, remedy: str) -> None:
    if len(record) > MAX_RECORD_BYTES:
        size = f"{len(record)} bytes as a record: the limit is {MAX_RECORD_BYTES}"
        raise _InvalidValueError(path, f"{path[0]!r} takes {size}; {remedy}")
