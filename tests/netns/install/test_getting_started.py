"""Tests `meshnet install` and `uninstall` on two bare hosts, following the getting-started guide.

Each host has its own network, configuration, state and programs. The hosts have no systemd, so the
installer starts the node directly. install/test_systemd.py covers hosts with systemd.
"""

import json
import re
import sys

import pytest

from netns.fixtures.bare_host import COMMAND, BareHost, parse_host_address, parse_join_commands
from netns.fixtures.tools import wait_until
from support.former_release import LAST_RELEASE
from support.matrix import deep_only
from support.tree import ROOT


def read_pid_file(host: BareHost) -> str:
    return host.check_output("cat /run/meshnet.pid")


def test_two_hosts_install_join_reconfigure_and_uninstall(bare_hosts: list[BareHost]) -> None:
    first, second = bare_hosts
    before = [host.snapshot() for host in bare_hosts]

    output = first.read_screen(f"{COMMAND} install")
    assert "without systemd" in output
    join, ping = parse_join_commands(output)
    password = join.split()[1]
    refused = second.run(join.replace(password, "mistyped"))
    assert (refused.returncode, "wrong password" in refused.stderr) == (1, True)
    assert "mistyped" not in refused.stdout + refused.stderr
    second.check_output(f"{join} && {ping}")
    address = parse_host_address(output)
    assert (
        first.check_output("stat -c %a /etc/meshnet/password /etc/meshnet/meshnet.toml")
        == "600\n" * 2
    )

    # Reinstalling does not restart the node, and adding an option preserves manual edits.
    running = read_pid_file(second)
    assert json.loads(second.check_output("meshnet install --json"))["changed"] == []
    assert read_pid_file(second) == running
    second.check_output("echo 'degree = 8  # ours' >> /etc/meshnet/meshnet.toml")
    assert "degree" in second.check_output("meshnet reload")
    assert "(degree)" in second.check_output("PYTHONPATH=/run MESHNET_MTU=/run meshnet install")
    assert read_pid_file(second) != running
    assert second.check_output("meshnet reload") == "reloaded\n"
    running = read_pid_file(second)
    output = second.check_output("meshnet install --log-level debug")
    assert '  +log-level = "debug"' in output.splitlines()
    settings = second.check_output("cat /etc/meshnet/meshnet.toml")
    assert "degree = 8  # ours" in settings
    assert "log-level" not in second.check_output("cat /etc/meshnet/meshnet.toml.old")
    # Reloadable settings take effect without a restart.
    second.check_output("meshnet install --expose-to 192.168.1.50/32")
    assert "192.168.1.50/32" in second.check_output("meshnet status -v")
    assert "  +expose-to = []" in second.check_output("meshnet install --expose-to ''").splitlines()
    assert "--expose-to" not in second.check_output("meshnet status -v")
    assert read_pid_file(second) == running
    # As under systemd, the node does not inherit the installer's environment.
    variables = second.check_output("cat /proc/$(cut -d ' ' -f 1 /run/meshnet.pid)/environ").split(
        "\0"
    )
    assert [each for each in variables if each.endswith("=/run")] == []
    second.check_output(f"ping -c 3 -i 0.2 {address}")

    # A script's next line, which the peers refuse as a password, is rolled back.
    refused = first.run("printf 'meshnet install --password-file -\\nanother\\n' | bash -e")
    assert (refused.returncode, "wrong password" in refused.stderr) == (1, True)
    assert "docs/security.md" in refused.stderr
    assert first.check_output("cat /etc/meshnet/password").strip() == password
    second.check_output(f"ping -c 1 -w 30 {address}")

    # Both hosts are uninstalled with this policy in force.
    first.check_output("""echo '[all]\nselect = "kind=host"\naccept = []' > /run/policy.toml""")
    first.run("meshnet policy apply /run/policy.toml; rm /run/policy.toml")
    for host in bare_hosts:
        wait_until(lambda h=host: "policy" in h.check_output("nft list tables inet"), 45, "rules")

    # Uninstalling also cleans up after a killed node and after an interrupted uninstall.
    second.check_output("kill -9 $(cut -d ' ' -f 1 /run/meshnet.pid)")
    second.check_output("rm /etc/meshnet/password")
    second.check_output(f"{COMMAND} uninstall")
    assert second.check_output(f"{COMMAND} uninstall") == "nothing to remove\n"
    assert second.snapshot() ^ before[1] == set()

    # With --keep-state, the host rejoins as the same peer.
    first.check_output("meshnet uninstall --keep-state")
    assert parse_host_address(first.check_output(f"{COMMAND} install --bridge meshbr0")) == address

    # Uninstalling removes a rotated password file, and names the ports that lose the bridge.
    first.check_output("cp -p /etc/meshnet/password /etc/meshnet/new")
    first.check_output("sed -i s,/etc/meshnet/password,/etc/meshnet/new, /etc/meshnet/meshnet.toml")
    first.check_output("ip link add container type veth && ip link set container master meshbr0")
    output = first.check_output("meshnet uninstall")
    assert re.search(r"meshbr0.*: container$", output, re.M)
    assert "removed /etc/meshnet/new" in output
    first.check_output("ip link delete container")
    assert first.snapshot() ^ before[0] == set()


def test_getting_started_commands_work_as_documented(bare_hosts: list[BareHost]) -> None:
    guide = (ROOT / "docs/guides/getting-started.md").read_text(encoding="utf-8")
    page = guide.partition("\n## Installation methods\n")[0]
    install, verify, teardown = re.findall(r"```sh\n(.*?)```", page, re.S)
    first, second = bare_hosts
    documented = parse_join_commands(re.findall(r"```text\n(.*?)```", page, re.S)[0])

    # The package is already installed here, so only the last command is run.
    assert install.splitlines()[-1] == "meshnet install"
    output = parse_join_commands(first.read_screen(f"{COMMAND} install"))
    assert [line.split()[0] for line in output] == [line.split()[0] for line in documented]
    second.check_output(" && ".join(output))
    assert parse_join_commands(first.read_screen("meshnet install")) == [
        line.replace(COMMAND, ".venv/bin/meshnet") for line in output
    ]
    assert "2 of 2 hosts reachable" in second.check_output(verify)

    # Move the mesh to another subnet, as docs/reference/troubles.md describes.
    changed = [
        parse_host_address(host.check_output("meshnet install --address 10.96.0.0/12"))
        for host in bare_hosts
    ]
    second.check_output(f"ping -c 3 -i 0.2 {changed[0]}")

    [stop] = re.findall("`(kill .*?)`", page)
    second.check_output(stop)
    wait_until(
        lambda: "stopped" in first.check_output("meshnet peers"), 10, "the graceful shutdown"
    )
    assert "is running" in second.check_output("meshnet install")
    second.check_output(teardown.splitlines()[-1])
    wait_until(
        lambda: "1 known" in first.check_output("meshnet status -v"), 10, "the peer's removal"
    )


def test_installer_avoids_ranges_that_overlap_host_routes(bare_hosts: list[BareHost]) -> None:
    host = bare_hosts[0]
    host.check_output(
        "ip addr add 10.40.0.1/16 dev eth0 && ip route add 10.170.0.0/16 via 192.0.2.2"
    )
    code = "from meshnet.node.install import installer; print(installer.find_free_range().range)"
    assert host.check_output(f"{sys.executable} -c '{code}'") == "198.18.0.0/15\n"


@deep_only
def test_joining_host_fails_if_the_mesh_range_overlaps_its_network(bare_hosts) -> None:
    first, host = bare_hosts
    host.check_output("ip addr add 10.40.0.1/16 dev eth0")
    join, _ping = parse_join_commands(first.read_screen(f"{COMMAND} install"))
    joining = host.run(join)
    assert joining.returncode == 1
    for value in ("10.40.0.0/16", "eth0", "10.32.0.0/12"):
        assert value in joining.stderr
    assert parse_host_address(host.check_output(f"{join} --ipalloc-range 10.32.0.0/12"))


@deep_only
@pytest.mark.timeout(400)
def test_open_installation_of_the_last_release_stays_open(site) -> None:
    host, former = site.bare_host(1), " ".join(site.unpack_release(LAST_RELEASE))
    host.check_output("mkdir /etc/meshnet && echo 'no-tap = true' > /etc/meshnet/meshnet.toml")
    host.check_output(f"cd / && {former} {COMMAND} install")
    host.check_output(f"{COMMAND} install")
    assert host.report()["open"]
    assert host.check_output("meshnet join-command").split()[-1] == "--open"
