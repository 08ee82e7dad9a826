"""A type checker infers precise types in a program that uses the library."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.pages import page, python_blocks, section
from support.tree import ROOT

PROGRAM = """
from collections.abc import Iterator, Mapping, Set

from meshnet import JSON, TEXT, Channel, Codec, Mesh, sync
from meshnet.crdt import Counter, Lattice, LwwMap, LwwRegister, OrMap, OrSet
from meshnet.events import PeerGone, PeerReachable

class Words(Lattice[str]): ...

async def program(mesh: Mesh, words: Channel[Words]) -> None:
    async for change in mesh.channel("names", LwwMap).changes():
        reveal_type(change.key)
    reveal_type(await anext(mesh.channel("motto", LwwRegister).changes()))
    reveal_type(await anext(mesh.channel("members", OrSet).changes()))
    reveal_type(await anext(mesh.channel("starts", Counter).changes()))
    reveal_type(await anext(words.changes()))
    reveal_type(await anext(mesh.events(PeerGone)))
    async for event in mesh.events():
        match event:
            case PeerReachable(peer, nickname):
                reveal_type(nickname)
            case PeerGone():
                reveal_type(event.reason)

async def read(mesh: Mesh, names: LwwMap, tasks: OrMap, members: OrSet) -> Set[str]:
    await mesh.wait_for_channel("names", LwwMap)
    maps: list[Mapping[str, bytes]] = [names, tasks, dict(names), dict(tasks.items())]
    items: Iterator[tuple[str, bytes]] = names.items()
    reveal_type(names.get("k"))
    reveal_type(tasks.get("k", b""))
    reveal_type(names.get("k", 0))
    return members if members == {"a"} else members & names.keys()

async def share(mesh: Mesh, numbers: Codec[int]) -> None:
    reveal_type((await mesh.map("raw"))["k"])
    reveal_type((await mesh.map("any", JSON))["k"])
    reveal_type((await mesh.map("numbers", numbers)).get("k"))
    async for key, value in (await mesh.map("texts", TEXT)).watch():
        reveal_type(value)
    reveal_type(mesh.peers(role="web")[0].tags["role"])

def block(mesh: sync.Mesh) -> None:
    reveal_type(mesh.channel("names", OrMap).get("k"))
    reveal_type(next(mesh.channel("names", OrMap).changes()).key)
    reveal_type(mesh.channel("starts", Counter).read(lambda counter: counter.value))
    reveal_type(mesh.map("texts", TEXT)["k"])
    reveal_type(next(mesh.events(PeerGone)).nickname)
"""
REVEALED = [
    "str",
    "meshnet.crdt.base.ValueChange[bytes | None]",
    "meshnet.crdt.base.ElementChange",
    "meshnet.crdt.base.ValueChange[int]",
    "str",
    "meshnet.events.PeerGone",
    "str",
    "Literal['goodbye'] | Literal['lost']",
    "bytes | None",
    "bytes",
    "bytes | int",
    "bytes",
    "Any",
    "int | None",
    "str | None",
    "str",
    "bytes | None",
    "str",
    "int",
    "str",
    "str",
]


@pytest.mark.slow
def test_changes_and_events_have_types(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    guide = python_blocks(section(page("guides/library.md"), "Keep data across restarts"))
    programs = [program, tmp_path / "put.py", tmp_path / "serve.py"]
    for path, source in zip(programs[1:], guide, strict=True):
        path.write_text(source)
    # With the project's configuration, mypy reuses its cache for the library.
    command = [sys.executable, "-m", "mypy", "--config-file", str(ROOT / "pyproject.toml")]
    found = subprocess.run([*command, *programs], cwd=ROOT, capture_output=True, text=True)
    lines = found.stdout.splitlines()
    revealed = [line.split('"')[1] for line in lines if "Revealed type" in line]
    assert revealed == REVEALED, found.stdout
    assert found.returncode == 0, found.stdout
