"""Every module can be imported first, so no import depends on the import order."""

import subprocess
import sys
from pathlib import Path

import pytest

from support.tree import ROOT, module_name, sources


def import_each(names: list[str], directory: Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", (ROOT / "tests/support/import_each.py").read_text(), *names]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_every_module_can_be_imported_first() -> None:
    # Importing a __main__ module may run it.
    names = [
        name for path in sources("meshnet") if not (name := module_name(path)).endswith("__main__")
    ]
    assert "meshnet.core.engine.engine" in names
    done = import_each(names, ROOT)
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.split()) == sorted(names)


def test_cycle_that_fails_in_only_one_order_is_found(tmp_path: Path) -> None:
    package = tmp_path / "meshnet"
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "a.py").write_text("A = 1\nfrom meshnet.b import B\n")
    (package / "b.py").write_text("from meshnet.a import A\nB = 1\n")
    done = import_each(["meshnet", "meshnet.a", "meshnet.b"], tmp_path)
    assert (done.returncode, done.stdout.split()) == (1, ["meshnet", "meshnet.a"])
