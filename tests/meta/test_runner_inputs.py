"""The key of a part's result changes with exactly the files on which that part depends."""

import subprocess
from pathlib import Path

import pytest

from runner.inputs import Inputs
from runner.suites import build_part
from support.prerequisites import require

FILES = {
    "meshnet/wire.py": "",
    "deploy/Containerfile": "",
    "docs/guides/dns.md": "",
    "docs/guides/prose.md": "",
    "tests/conftest.py": "",
    "tests/runner/weights/deep.txt": "",
    "tests/support/pages.py": "PAGE = 'guides/dns.md'",
    "tests/support/program.py": "",
    "tests/support/script.py": "",
    "tests/netns/conftest.py": "",
    "tests/netns/dns/__init__.py": "",
    "tests/netns/project/server.py": "",
    "tests/netns/tools.py": "def read():\n    from support import pages",
    "tests/netns/dns/test_a.py": '"""See docs/guides/prose.md."""\nfrom netns.tools import read',
    "tests/netns/test_b.py": "RUN = '-m', 'support.program', 'script.py', 'project'",
    "tests/vm/test_c.py": "import netns.test_b",
    "tests/unit/wire/test_d.py": "PAGES = 'docs/*.md'",
}
PATHS = {
    "a": "tests/netns/dns/test_a.py",
    "b": "tests/netns/test_b.py",
    "c": "tests/vm/test_c.py",
    "d": "tests/unit",
}


def compute_keys():
    inputs = Inputs()
    return {name: inputs.compute_key(build_part(name, [path])) for name, path in PATHS.items()}


@pytest.mark.parametrize(
    ("changed", "affected"),
    [
        ("meshnet/wire.py", "abcd"),
        ("meshnet/new.py", "abcd"),
        ("deploy/Containerfile", "abcd"),
        ("tests/conftest.py", "abcd"),
        ("tests/netns/conftest.py", "ab"),
        ("tests/netns/dns/__init__.py", "a"),
        ("tests/netns/dns/test_a.py", "a"),
        ("tests/netns/test_b.py", "bc"),
        ("tests/netns/test_new.py", ""),
        ("tests/unit/wire/test_new.py", "d"),
        ("tests/support/pages.py", "a"),
        ("tests/support/program.py", "bc"),
        ("tests/support/script.py", "bc"),
        ("tests/netns/project/server.py", "bc"),
        ("docs/guides/dns.md", "ad"),
        ("docs/guides/prose.md", "d"),
        ("tests/runner/weights/deep.txt", ""),
    ],
)
def test_change_affects_the_parts_that_depend_on_it(tmp_path, monkeypatch, changed, affected):
    require("git", "git", "--version")
    monkeypatch.chdir(tmp_path)
    subprocess.run(["git", "init", "--quiet"], check=True)
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    before = compute_keys()
    Path(changed).write_text(FILES.get(changed, "") + "\n# changed")
    assert "".join(name for name, key in compute_keys().items() if key != before[name]) == affected
