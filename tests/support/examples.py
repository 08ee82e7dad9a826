"""Helpers that run the programs in examples/, and deliberately broken copies of them."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path
from types import ModuleType

from support.tree import ROOT

EXAMPLES = ROOT / "examples"


def run_example(path: Path, *wrapper: str) -> subprocess.CompletedProcess[str]:
    """Run an example to completion in a subprocess, with ``wrapper`` prefixed to the command."""
    return subprocess.run(
        [*wrapper, sys.executable, str(path)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
    )


def broken_copy(name: str, directory: Path, right: str, wrong: str) -> Path:
    """Copy an example into ``directory``, replacing the one occurrence of ``right`` with
    ``wrong``."""
    text = (EXAMPLES / name).read_text(encoding="utf-8")
    assert text.count(right) == 1, f"{name} has {right!r} {text.count(right)} times"
    copy = directory / Path(name).name
    copy.write_text(text.replace(right, wrong), encoding="utf-8")
    return copy


def get_docstring_program(package: ModuleType) -> str:
    """Return the indented lines of a package's docstring, which show its use."""
    lines = [line for line in (package.__doc__ or "").splitlines() if line.startswith("    ")]
    assert lines, f"the docstring of {package.__name__} has no program"
    return textwrap.dedent("\n".join(lines))
