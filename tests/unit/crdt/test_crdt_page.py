"""Tests that the CRDT mutators and accessors in docs/guides/library.md match the code."""

import inspect
import re
from typing import Any

import pytest

from meshnet.crdt import KeyedLattice, Lattice
from support.channels import ALL_TYPES
from support.pages import page, section, tables
from support.tree import ROOT

ROWS = tables(section(page("guides/library.md"), "Channels"))[0]


def is_mutator(member: object) -> bool:
    if not inspect.isfunction(member):
        return False
    names = list(inspect.signature(member).parameters)
    return len(names) > 1 and names[1].strip("_") == "origin"


def members(kind: type[Lattice[Any]]) -> dict[str, object]:
    return {
        name: member
        for name, member in inspect.getmembers(kind)
        if not name.startswith("_") and not hasattr(KeyedLattice, name) and name != "name"
    }


def test_table_lists_every_type() -> None:
    assert [row[0] for row in ROWS] == [f"`{kind.__name__}` (`{kind.name}`)" for kind in ALL_TYPES]


@pytest.mark.parametrize("kind", ALL_TYPES)
def test_table_lists_every_mutator_and_accessor(kind: type[Lattice[Any]]) -> None:
    [row] = [row for row in ROWS if row[0].startswith(f"`{kind.__name__}`")]
    own = members(kind)
    mutators = {
        (f"{name}({', '.join(list(inspect.signature(member).parameters)[2:])})")  # type: ignore[arg-type]
        for name, member in own.items()
        if is_mutator(member)
    }
    assert set(re.findall(r"`(\w+\(.*?\))`", row[1])) == mutators
    readers = {name for name, member in own.items() if not is_mutator(member)}
    assert set(re.findall(r"`value\.(\w+)", row[2])) == readers
    shown = {"`value[": "__getitem__", "in value`": "__contains__", "`len(": "__len__"}
    shown["`for "] = "__iter__"
    for text, method in shown.items():
        assert (text in row[2]) == hasattr(kind, method), (text, method)


def test_example_type_rejects_unencodable_input() -> None:
    names: dict[str, Any] = {}
    example = (ROOT / "examples/own_type.py").read_text(encoding="utf-8")
    exec(example.removesuffix("asyncio.run(main())\n"), names)
    with pytest.raises(ValueError, match="255"):
        names["Words"]().add(None, "x" * 256)
