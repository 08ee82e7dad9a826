"""The package and pip install meshnet on arm64 without a compiler, and two nodes pass traffic."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.checkout import Checkout
from support.guests import stream_console
from support.interpreter import PYTHON_VERSION, install_user_python
from support.matrix import deep_only
from support.pages import page, section
from support.prerequisites import require_git_commit
from support.requirements import list_requirements
from support.tree import ROOT
from vm.machine import PARTS, Machine, run_in_guest

pytestmark = deep_only

BASE = PARTS / "root-arm64"
CLONE = Path("/root/meshnet")
# That of Debian 12, which tools/vm-root.sh unpacks.
GLIBC_MINOR = 36


def download_wheels(directory: Path) -> None:
    """Download the dependencies for the guest, and fail if one of them has no wheel."""
    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, GLIBC_MINOR + 1))]
    command = [sys.executable, "-m", "pip", "download", "--quiet", f"--dest={directory}"]
    command += ["--only-binary=:all:", f"--python-version={PYTHON_VERSION}"]
    command += [f"--platform={tag}_aarch64" for tag in tags]
    # pip would evaluate the markers for this host. The guest's pip evaluates them again.
    subprocess.run([*command, *list_requirements("aarch64", PYTHON_VERSION)], check=True)


def copy_work_tree(clone: Path) -> None:
    require_git_commit()
    listing = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True)
    for name in listing.split("\0"):
        if (ROOT / name).is_file():
            (clone / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, clone / name)
    # This saves minutes of emulation.
    compile_all = [sys.executable, "-m", "compileall", "-q", "-d", CLONE / "meshnet"]
    subprocess.run([*compile_all, clone / "meshnet"], check=True)


def read_commands(heading: str) -> list[str]:
    """Return the lines of the shell block in a section of the installation guide."""
    text = section(page("guides/getting-started.md"), heading)
    [block] = re.findall(r"^```sh\n(.*?)\n```", text, re.M | re.S)
    return block.splitlines()


def prepare_pip(root: Path) -> list[str]:
    """Provide Python and the wheels, and return the guide's commands."""
    install_user_python(root, "/opt/python", "--platform=linux-aarch64")
    download_wheels(root / "wheels")
    return read_commands("Install from a virtual environment")


def prepare_package(root: Path) -> list[str]:
    """Build the package on this host, and return the guide's commands that follow the build."""
    dist = root / CLONE.relative_to("/") / "dist"
    Checkout(root.parent / "checkout").build(dist, "deb", ARCHITECTURES="arm64")
    return read_commands("Install the Debian package")[-2:]


@pytest.mark.timeout(3600)
@pytest.mark.parametrize(
    ("prepare", "scope"),
    [(prepare_pip, "ping-only"), (prepare_package, "")],
    ids=["pip", "package"],
)
def test_installation_passes_traffic(tmp_path: Path, prepare, scope: str) -> None:
    """The package bundles the wheels that pip installs, so only it gets a policy and a service."""
    machine = Machine("bookworm", "arm64", tmp_path / "root")
    if reason := machine.find_skip_reason():
        pytest.skip(reason)
    if not BASE.exists():
        pytest.skip("the guest's root file system is missing: run tools/vm-root.sh arm64")
    subprocess.run(["cp", "-a", BASE, machine.root], check=True)
    copy_work_tree(machine.root / CLONE.relative_to("/"))
    *setup, install = prepare(machine.root)
    command = ["tests/vm/arm64_guest.sh", "\n".join(setup), install, scope]
    with run_in_guest(command, machine, CLONE) as guest:
        assert stream_console(guest) == 0
