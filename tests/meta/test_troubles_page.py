"""Tests that docs/reference/troubles.md covers every trouble, explain cause and log warning."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnet._util.trouble_kinds import load_catalogue
from meshnet.report import ExplainCause
from meshnet.troubles import MORE
from support.tree import ROOT, sources

PAGE = (ROOT / "docs/reference/troubles.md").read_text(encoding="utf-8")
# The messages and causes named in the first column of any table.
NAMED = {
    name for cell in re.findall(r"^\|(.*?)\|", PAGE, re.M) for name in re.findall("`(.*?)`", cell)
}
WARNINGS = {"warning", "error", "exception", "_warn_rate_limited"}
LOGS = {"_log", "self"}


def find_calls(functions: set[str]) -> Iterator[tuple[Path, ast.Call]]:
    """Yield every call in the source files that call a function with one of these names."""
    for path in sources("meshnet"):
        text = path.read_text(encoding="utf-8")
        if any(f"{name}(" in text for name in functions):
            yield from ((path, n) for n in ast.walk(ast.parse(text)) if isinstance(n, ast.Call))


def find_log_warnings() -> Iterator[str]:
    """Yield the constant message of every log call at warning level or above."""
    for _, node in find_calls(WARNINGS):
        match node:
            case ast.Call(
                func=ast.Attribute(value=ast.Name(id=log), attr=level),
                args=[ast.Constant(value=str(message)), *_],
            ) if log in LOGS and level in WARNINGS:
                yield message


@pytest.mark.parametrize("message", sorted(set(find_log_warnings())))
def test_every_log_warning_is_documented(message: str) -> None:
    assert message in NAMED


@pytest.mark.parametrize("cause", ExplainCause)
def test_every_explain_cause_is_documented(cause: ExplainCause) -> None:
    assert f"\n| `{cause}` |" in PAGE


def find_trouble_ids() -> set[str]:
    """Return the ids of all troubles that the source can report."""
    found = set()
    for path, node in find_calls({"Trouble"}):
        match node:
            case ast.Call(func=ast.Name(id="Trouble"), args=[first, *_]):
                assert isinstance(first, ast.Constant | ast.Name), f"{path}: use a literal id"
                found.add(first.value if isinstance(first, ast.Constant) else MORE)
    return found


def test_troubles_name_their_optional_arguments() -> None:
    for path, node in find_calls({"Trouble"}):
        if isinstance(node.func, ast.Name) and node.func.id == "Trouble":
            assert len(node.args) <= 2, f"{path}:{node.lineno}: pass the others by keyword"


def test_catalogue_has_exactly_the_ids_that_the_source_reports() -> None:
    assert set(load_catalogue()) == find_trouble_ids()


def test_every_trouble_has_a_level_a_cause_and_a_plain_remedy() -> None:
    for id_, kind in load_catalogue().items():
        assert kind.level in ("bad", "warn", "note"), id_
        assert kind.cause, id_
        assert kind.advice, id_
        assert "](" not in kind.advice, id_
