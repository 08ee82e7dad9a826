"""Tests that the files, methods and packages that the pages for contributors name exist."""

import ast
import re

from support.pages import page
from support.tree import ROOT

ARCHITECTURE = page("internals/architecture.md")
INTERNALS = ARCHITECTURE + page("internals/code-map.md") + page("internals/host-networking.md")
PATHS = sorted(set(re.findall(r"`([a-z][a-z_]*(?:/[a-z_]+)*\.py)`", INTERNALS)))
METHODS = sorted(set(re.findall(r"\b([A-Z][a-z]\w+)\.([a-z_]\w*)\b", INTERNALS)))


def find_methods(path: str) -> set[tuple[str, str]]:
    """Return the (class, method) pairs that a module defines."""
    tree = ast.parse((ROOT / "meshnet" / path).read_text(encoding="utf-8"))
    return {
        (parent.name, child.name)
        for parent in ast.walk(tree)
        if isinstance(parent, ast.ClassDef)
        for child in parent.body
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef)
    }


def test_every_named_file_exists() -> None:
    assert PATHS
    assert [path for path in PATHS if not (ROOT / "meshnet" / path).is_file()] == []


def test_every_named_method_is_defined_in_a_named_file() -> None:
    defined = set().union(*map(find_methods, PATHS))
    assert METHODS
    assert [".".join(method) for method in METHODS if method not in defined] == []


def test_every_path_in_the_contributing_page_exists() -> None:
    paths = set(re.findall(r"`(\w+(?:/\w+)+\.py)`", page("../CONTRIBUTING.md")))
    source_paths = {path for path in paths if not (ROOT / path).is_file()}
    assert source_paths
    assert {path for path in source_paths if not (ROOT / "meshnet" / path).is_file()} == set()


def test_every_top_level_package_is_mentioned() -> None:
    packages = {path.parent.name for path in ROOT.glob("meshnet/*/__init__.py")}
    assert {name for name in packages if not re.search(rf"\b{name}\b", ARCHITECTURE)} == set()
