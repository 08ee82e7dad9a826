"""Reads essential.toml, which selects the system tests and simulations of `make test-system`."""

import tomllib
from pathlib import Path


def load_essential_ids(root: Path = Path()) -> list[str]:
    """Return the node ids in the table of the project in ``root``, sorted and each once."""
    text = (root / "tests/runner/essential.toml").read_text(encoding="utf-8")
    sections = tomllib.loads(text).values()
    return sorted({each for section in sections for ids in section.values() for each in ids})


def is_selected(test_id: str, entry: str) -> bool:
    """Return True if the table's ``entry`` names this test, or its file, class or function."""
    return test_id == entry or test_id.startswith((f"{entry}::", f"{entry}["))
