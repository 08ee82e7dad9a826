"""The library's own tests and its types pass on the other systems, and its wheels exist there."""

import subprocess
import sys
from subprocess import DEVNULL, PIPE, STDOUT

import pytest

from portable.library_tests import FILES, PACKAGES
from support.tree import ROOT

pytestmark = pytest.mark.timeout(1800)


def check(*command):
    done = subprocess.run(command, cwd=ROOT, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT, check=False)
    assert done.returncode == 0, done.stdout.decode(errors="replace")


def test_library_tests_pass(python):
    options = "-q", "-m", "not slow", "--tb=short", "-p", "no:cacheprovider"
    check("env", "-u", "DEEP", *python, "-m", "pytest", *options, *FILES)


@pytest.mark.parametrize("platform", ["win32", "darwin"])
def test_types_are_correct(platform):
    paths = [f"meshnet/{each}" for each in PACKAGES]
    # These modules run only behind `require_linux` or a successful test of Linux's offloads.
    linux_modules = "--exclude=aio/(process|workers)/|recvmmsg"
    options = f"--platform={platform}", f"--cache-dir=.mypy_cache/{platform}", linux_modules
    check(sys.executable, "-m", "mypy", "--follow-imports=silent", *options, *paths)


@pytest.mark.parametrize("platform", ["x86_64-pc-windows-msvc", "aarch64-apple-darwin"])
def test_dependencies_need_no_compiler(platform, tmp_path):
    install = sys.executable, "-m", "uv", "pip", "install", "--dry-run", f"--target={tmp_path}"
    options = f"--python-platform={platform}", "--only-binary=:all:", "-r", "pyproject.toml"
    check("env", "MACOSX_DEPLOYMENT_TARGET=11.0", *install, *options)
