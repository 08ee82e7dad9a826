"""Every module has a docstring. test_api_reference.py checks those of the public names."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from support.tree import relative, sources


@pytest.mark.parametrize("path", sources("meshnet"), ids=relative)
def test_every_module_has_a_docstring(path: Path) -> None:
    tree = ast.parse(path.read_text(encoding="utf-8"))
    assert (ast.get_docstring(tree) or "").strip(), f"{relative(path)} has no docstring"
