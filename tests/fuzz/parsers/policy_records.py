"""Any bytes parse as a policy record without an exception, and what was understood round-trips."""

import json
from collections.abc import Iterator

from meshnet.features.policy.native import records

_FUNCTIONS = ("_load", "parse_policy_spec", "_parse_terms", "_parse_rule", "parse_guards_spec")
COVERS = tuple(f"meshnet.features.policy.native.records:{name}" for name in _FUNCTIONS)


def check(data: bytes) -> None:
    policies, is_understood = records.parse_policies("p", data)
    assert policies or not is_understood
    if (spec := records.parse_policy_spec(data)[0]) is not None:
        assert records.parse_policy_spec(records.pack_policy(spec)) == (spec, True)
    guards = records.parse_guards_spec(data)
    assert records.parse_guards_spec(records.pack_guards(guards)) == guards
    assert len(records.parse_guards(data).exempt) == len(guards.unguarded)
    assert all(records.list_label_keys(data))


def seeds() -> Iterator[bytes]:
    rules = [{"from": {"label:a": "b"}, "ports": ["1-2/udp"]}, {"from": "fd00::/8"}, {}]
    invalid = [1, {"x": 1}, {"from": 1}, {"from": "x"}, {"from": {"x": "y"}}, {"ports": [1]}]
    for fields in (
        {"select": {"service": "db", "host": "H"}, "accept": rules, "connect": [], "audit": True},
        {"select": {"zone": "\ud800"}, "accept": invalid, "connect": 1},
        {"guards": True, "unguarded": [{"name": "r"}, {"label:a": "b"}, 1]},
        {"select": {}, "connect": [{"to": "*.a.example"}, {"to": "internet"}, {"to": "db"}]},
        {"guards": False, "off": True},
        {"guards": True, "off": True},
        [],
    ):
        yield json.dumps(fields).encode()
    yield b"[" * 5000
