"""Checks that the README's commands and example work, and that the index lists every page."""

import os
import re
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack
from subprocess import PIPE

from support.tree import ROOT

README = (ROOT / "README.md").read_text(encoding="utf-8")
NO_PRIVILEGES = ["setpriv", "--no-new-privs", "--inh-caps=-all", "--bounding-set=-all"]


def get_block(language: str, index: int = 0) -> str:
    blocks = re.findall(rf"```{language}\n(.*?)```", README, re.DOTALL)
    assert len(blocks) > index, f"the README has no {language} block with index {index}"
    return str(blocks[index])


def test_first_block_runs_the_demo_and_both_test_suites() -> None:
    assert get_block("sh").splitlines() == ["make demo", "make test", "make test-system"]


def test_second_block_installs_a_host() -> None:
    """tools/readme-hosts.sh selects this block by its position, and runs it on bare hosts."""
    assert get_block("sh", 1).splitlines()[-1] == "meshnet install"


def test_index_links_to_every_page() -> None:
    index = ROOT / "docs/README.md"
    text = index.read_text(encoding="utf-8")
    pages = {os.path.relpath(page, index.parent) for page in ROOT.glob("docs/**/*.md")}
    assert {page for page in pages - {index.name} if f"({page})" not in text} == set()


def test_library_example_shares_a_map_without_privileges(tmp_path, monkeypatch) -> None:
    """All capabilities are dropped, which rules out TAP devices, low ports and raw sockets."""
    (tmp_path / "share.py").write_text(get_block("python"))
    commands = get_block("sh", 2)
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        for port, free in (("7001", one), ("7002", two)):
            commands = commands.replace(port, str(free.getsockname()[1]))
    prefix = NO_PRIVILEGES if shutil.which("setpriv") else []
    with ExitStack() as stack:
        terminals = []
        export, *lines = commands.replace("python ", f"{sys.executable} ").splitlines()
        password = subprocess.check_output(f"{export}; printenv MESHNET_PASSWORD", shell=True)
        monkeypatch.setenv("MESHNET_PASSWORD", password.decode().strip())
        for line in lines:
            command = [*prefix, *line.removesuffix("&").split()]
            process = subprocess.Popen(command, cwd=tmp_path, stdout=PIPE, stderr=PIPE, text=True)
            terminals.append(stack.enter_context(process))
            stack.callback(process.kill)
        for process in terminals:
            assert {process.stdout.readline().partition(" ")[0] for _ in range(2)} == {"ann", "bob"}
        for process in terminals:
            process.kill()
            assert process.stderr.read() == ""
