"""Every name that `meshnet.ovs` had in a former release still exists, and accepts its arguments."""

import ast
import importlib
import inspect
import subprocess
import sys

import pytest

from support.former_release import FIRST_RELEASE, SECOND_RELEASE, environment_of, unpack
from support.public_api import list_own_members
from support.tree import ROOT

# Calls in the former names, whose results the former and the current code must agree on.
COMMON_CALLS = """
from meshnet.ids import Endpoint
from meshnet.ovs import connection, odp_messages as odp, openflow as of
mac, to = bytes(range(6)), Endpoint("192.0.2.2", 6784)
match, message = of.Match(in_port=1, to_group=True), of.Message(kind=2, number=7, body=b"x")
print(match.to_group, match.replaced(to_group=False).pack(), message.number, of.echo_reply(message))
print(of.hello(number=1), of.barrier_request(number=1), of.listen(number=1), of.ask())
print(of.add_flow(number=1, cookie=2, priority=3, match=match, instructions=b"", lasts_s=4))
print(of.delete_flow(number=1, priority=3, match=match), of.tables_request(number=1))
print(of.aggregate_request(number=1, cookie=2, mask=3), of.goto_table(1))
print(of.output(1, of.ToTunnel(5, to.host)), len(list(of.messages(bytearray(of.hello(1))))))
reply = of.Message(19, 1, bytes(8) + bytes(range(24)))
print(of.packets_in(reply), of.flows_in(reply, table=0), of.removed_cookie(reply))
print(odp.NOBODY, odp.Destinations.SINGLE.value, odp.Destinations.GROUPS.value, odp.ufid(b"a"))
print(odp.datapath_named(b"a"), odp.port_named(b"a"), odp.new_port(b"a", 1), odp.upcalls_to(1, 2))
print(odp.output(1), odp.packets_of(answer=bytes(4)))
print(odp.port_number(answer=bytes(4) + odp.upcalls_to(3, 2)))
kind = connection.Kind
print(int(kind.TO_GROUP), int(kind.KNOWN), int(kind.REFUSED), connection.REFUSED_TABLE)
"""
CALLS = {
    FIRST_RELEASE: """
print(odp.new_datapath(b"a"), odp.execute(odp.Upcall(b"f", b"k", 1, to.host, mac), b""))
def split(data):
    while data:
        size = int.from_bytes(data[:2], "little")
        yield data[2:size]
        data = data[size + -size % 4:]
for flow in odp.to_tunnel(mac, 1, 2, to), odp.from_tunnel(to.host, mac, 1, 2, b""):
    key, mask, actions = split(flow)
    print(key, sorted(split(mask[2:])), actions)  # The kernel ignores the order of attributes.
""",
    SECOND_RELEASE: """
print(odp.new_datapath(b"a", 1), odp.to_tunnel(mac, odp.by_tunnel(1, 2, to), tagged=True))
print(odp.from_tunnel(to.host, mac, 1, 2, b"", tagged=True))
""",
}


@pytest.fixture(scope="module", params=CALLS)
def release(request, tmp_path_factory):
    return request.param, unpack(request.param, tmp_path_factory.mktemp("former"))


def find_missing(body, owner):
    """Yield the public names that the statements in ``body`` define, and that ``owner`` lacks."""
    present = {*dir(owner), *vars(owner)}
    if inspect.isclass(owner):
        present |= list_own_members(owner)
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign):
            stored = (n for n in ast.walk(node) if isinstance(getattr(n, "ctx", None), ast.Store))
            names = [each.id for each in stored if isinstance(each, ast.Name)]
        else:
            names = [node.name] if isinstance(node, ast.FunctionDef | ast.ClassDef) else []
        for name in (name for name in names if not name.startswith("_")):
            if name not in present:
                yield f"{owner.__name__}.{name}"
            elif isinstance(node, ast.ClassDef):
                yield from find_missing(node.body, getattr(owner, name))


def test_every_former_name_exists(release):
    paths = sorted((release[1] / "meshnet/ovs").glob("*.py"))
    assert len(paths) == 7
    missing = []
    for path in paths:
        module = importlib.import_module(f"meshnet.ovs.{path.stem}".removesuffix(".__init__"))
        missing += find_missing(ast.parse(path.read_text(encoding="utf-8")).body, module)
    assert missing == []


def test_former_calls_have_their_former_results(release):
    commit, code = release
    command = [sys.executable, "-c", COMMON_CALLS + CALLS[commit]]
    former, current = (
        subprocess.check_output(command, env=environment_of(each), text=True)
        for each in (code, ROOT)
    )
    assert current == former
