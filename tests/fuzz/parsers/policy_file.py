"""Any bytes are a policy file that round-trips, or are refused with one of their lines.

As a command's `WORKLOAD[@HOST]`, they split without losing a character.
"""

from collections.abc import Iterator

from meshnet.containers.selectors import find_literal, parse_workload, strip_host
from meshnet.errors import PolicyError
from meshnet.features.policy.native.listing import join_blocks
from meshnet.features.policy.native.policy_file import parse_file
from meshnet.features.policy.native.records import pack_policy, parse_policy_spec
from meshnet.features.policy.native.specs import build_table
from meshnet.settings.toml_writer import format_entry

COVERS = (
    "meshnet.features.policy.native.policy_file",
    "meshnet.settings.toml_syntax",
    "meshnet.containers.selectors",
)

_VALID = """\
guards = true
unguarded = ["name=r"]
[db] # comment
select = '''Host=H,kind=container,label:name="a,b",c=""'''
accept = [{ from = "fd00::/8", ports = [1, "2-3/UDP", "sctp"] },
  { from = "kind=host", ports = 7 }, {}]
audit = true
[[db."connect"]]
to = "192.0.2.1"
[[db.connect]]
ports = [9]
"""
_FAULTS = {
    "guards = true": ["guards = 1", "[guards]", "select = 1", "[[a]]", "x = 1", "apiVersion: v1"],
    '["name=r"]': ["1", '["a=b"]', '["kind=host"]', '["pod=yes"]', "[1]", "[" * 20],
    "[db] #": ['["a/b"] #', "[a.b]\nselect = 1\n[db]", "[a]\n[db]", '[a]\nselect = "a=b"\n[db]'],
    "Host=H": ["", "a=b,a=c", "a=", "a!=b", "kind=x", 'name=""', '""=a', 'a="\\x"', 'a="\\n"'],
    'c=""': ["c"],
    "fd00::/8": ["fd00::1/8", "fd00::/x", "::ffff:1.2.3.4"],
    '"sctp"': ["0", '"3-2"', '"1/x"', '"x"', '"icmp"'],
    "audit = true": ["guards = true", "adit = true", "audit = ["],
    "ports = [9]": ["ports = []", "[db.connect.x]", "[a]\nselect = 'a=b'\naccept = 1"],
    "{}": ["1", "{", "{ a = 1", "{ a = 1\nb = 2 }", "{ a = True }", "\u201c", "\u200b"],
}


def _check_workload(text: str) -> None:
    name, host = parse_workload(text)
    assert text.strip().startswith(name)
    assert text.strip().removeprefix(name).removeprefix("@").lower() == host
    assert strip_host(text, host) == name
    assert strip_host(text, f"{host}2") == text


def check(data: bytes) -> None:
    _check_workload(data.decode(errors="replace"))
    try:
        file = parse_file(data)
    except PolicyError as error:
        line, message = error.line, str(error)
    else:
        for name, spec in file.policies.items():
            text = join_blocks([format_entry(name, build_table(spec))])
            assert parse_file(text).policies == {name: spec}
            assert parse_policy_spec(pack_policy(spec)) == (spec, True)
            assert find_literal(spec.select) in ("", *(value for _, value in spec.select))
        return
    assert 0 < line <= data.count(b"\n") + data.count(b"\r") + 1
    assert message.isprintable()


def seeds() -> Iterator[bytes]:
    yield from (_VALID.encode(), _VALID.encode("utf-16"), _VALID.encode("utf-16-le"), b"\xff")
    yield from (b"web@Host-1", b"owner=a@b@h1", b"@h1", b"a=b@c,d=e")
    for to in (
        "Internet",
        "*.A.example.",
        "ü.example",
        "a.example:1",
        "a.*",
        "db",
        "a.mesh.internal",
    ):
        yield f'[p]\nselect = "name=a"\nconnect = [{{ to = "{to}" }}]'.encode()
    for old, replacements in _FAULTS.items():
        yield from (_VALID.replace(old, new).encode() for new in replacements)
