"""A git repository with a copy of the work tree, from which tools/dist.sh builds releases."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from meshnet.version import __version__
from support.prerequisites import require_git_commit
from support.tree import ROOT

LATER_VERSION = f"{int(__version__.partition('.')[0]) + 1}.0.0"
"""A version that dpkg, pipx and uv all sort after the current one."""

_BUILD_INPUTS = (
    ".python-version",
    "meshnet",
    "deploy",
    "docs",
    "tools",
    "LICENSE",
    "Makefile",
    ":(glob)*.md",
    "pyproject.toml",
)
_IDENTITY = ("-c", "user.name=Release Manager", "-c", "user.email=release@meshnet.example")


class Checkout:
    """A repository in ``directory``, with one commit that has the work tree's build inputs."""

    def __init__(self, directory: Path) -> None:
        require_git_commit()
        self.directory = directory
        listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        names = subprocess.check_output([*listing, *_BUILD_INPUTS, ".*ignore"], cwd=ROOT, text=True)
        for name in names.split("\0"):
            if (ROOT / name).is_file():
                (directory / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(ROOT / name, directory / name, follow_symlinks=False)
        (directory / ".venv").symlink_to(sys.prefix)  # All builds share the tools.
        self.git("init", "--quiet")
        self._commit()

    def git(self, *arguments: str, **variables: str) -> None:
        command = ["git", *_IDENTITY, *arguments]
        subprocess.run(command, cwd=self.directory, env=os.environ | variables, check=True)

    def switch_to(self, commit: str) -> None:
        """Replace the build inputs with those of a commit in the project's history."""
        require_git_commit(commit)
        archive = subprocess.check_output(["git", "archive", commit, *_BUILD_INPUTS], cwd=ROOT)
        self.git("rm", "-r", "--quiet", *_BUILD_INPUTS)
        subprocess.run(["tar", "-x"], input=archive, cwd=self.directory, check=True)
        date = subprocess.check_output(["git", "log", "-1", "--format=%cI", commit], cwd=ROOT)
        self._commit(GIT_COMMITTER_DATE=date.decode().strip())  # It is in the package's version.

    def commit_later_version(self) -> None:
        file = self.directory / "meshnet/version.py"
        file.write_text(file.read_text().replace(f'"{__version__}"', f'"{LATER_VERSION}"'))
        self._commit()

    def _commit(self, **variables: str) -> None:
        self.git("add", "--all")
        self.git("commit", "--quiet", "--no-gpg-sign", "--message=Release", **variables)

    def build(self, output: Path, *steps: str, **variables: str) -> Path:
        """Run steps of tools/dist.sh with more environment variables; move dist/ to ``output``."""
        command = [self.directory / "tools/dist.sh", *steps]
        subprocess.run(command, env=os.environ | variables, check=True)
        return Path(shutil.move(self.directory / "dist", output))
