"""Runs the commands of docs/guides/containers.md verbatim on two hosts."""

import re

from netns.fixtures.bare_host import COMMAND, parse_join_commands
from support.tree import ROOT


def read_shell_blocks(page):
    return re.findall(r"```sh\n(.*?)```", (ROOT / page).read_text(encoding="utf-8"), re.S)


def test_quick_start_attaches_two_containers_and_detaches_one(site):
    install, attach_web, attach_db, detach_db = read_shell_blocks("docs/guides/containers.md")
    # The package is already installed here; `make check-fresh` runs the README's copy.
    assert install in read_shell_blocks("README.md")
    first, second = (site.bare_host(number) for number in (1, 2))
    second.check_output(parse_join_commands(first.read_screen(f"{COMMAND} install"))[0])
    ipv4, ipv6 = (
        each.partition("/")[0] for each in first.check_output(f"set -e\n{attach_web}").split()
    )
    output = second.check_output(f"set -e\n{attach_db}")
    assert any(f"bytes from web.mesh.internal ({each})" in output for each in (ipv4, ipv6))

    # A namespace that outlives its name keeps its address, so a new `web` gets a different one.
    output = first.check_output(f"set -e\nexec 3< /run/netns/web\nip netns del web\n{attach_web}")
    assert output.partition("/")[0] != ipv4

    second.check_output(detach_db)
    assert "vethm" not in second.check_output("ip link")
    assert "meshnet_out" not in second.check_output("nft list tables")
