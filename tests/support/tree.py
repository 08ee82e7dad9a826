"""Helpers that list the repository's source files for the meta tests."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "meshnet"


def sources(*directories: str) -> list[Path]:
    """Return the sorted Python files under the given directories of the repository."""
    return sorted(path for directory in directories for path in (ROOT / directory).rglob("*.py"))


def module_name(path: Path) -> str:
    """Return the dotted module name of a source file in the repository."""
    parts = path.relative_to(ROOT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def relative(path: Path) -> str:
    return str(path.relative_to(ROOT))
