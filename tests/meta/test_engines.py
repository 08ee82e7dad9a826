"""If a program that some tests need cannot be downloaded, the set-up warns and continues."""

import shutil
import subprocess
from pathlib import Path

import pytest

from support.tree import ROOT

TOOLS = [
    "awk",
    "bash",
    "cat",
    "tr",
    "cut",
    "dirname",
    "env",
    "id",
    "mkdir",
    "mktemp",
    "rm",
    "tail",
    "touch",
]
KNOWS_NO_PACKAGE = "#!/bin/sh\necho 'E: Unable to locate package' >&2\nexit 100\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("apt_get", "said"),
    [(None, "no apt-get to fetch it"), (KNOWS_NO_PACKAGE, "could not fetch")],
    ids=["another distribution", "no lists of packages"],
)
def test_failed_download_is_reported_but_not_fatal(
    apt_get: str | None, said: str, tmp_path: Path
) -> None:
    shutil.copytree(ROOT / "tools", tmp_path / "tools")
    shutil.copy(ROOT / ".python-version", tmp_path)
    programs = tmp_path / "bin"
    programs.mkdir()
    for name in TOOLS:
        (programs / name).symlink_to(str(shutil.which(name)))
    if apt_get is not None:
        (programs / "apt-get").write_text(apt_get)
        (programs / "apt-get").chmod(0o755)
    # The scripts also search sbin, which has none of these programs.
    done = subprocess.run(
        [programs / "bash", "tools/engines.sh", "system"],
        cwd=tmp_path,
        env={"PATH": str(programs), "PYTHON": "python3"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert said in done.stderr
