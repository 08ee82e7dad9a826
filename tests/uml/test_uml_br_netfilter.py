"""Loading br_netfilter, which is a module in the guest's kernel."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from meshnet.linux.firewall import br_netfilter
from meshnet.linux.firewall.br_netfilter import BridgeNetfilter
from meshnet.linux.links import create_bridge, delete_link, find_link
from meshnet.node.install import paths
from support.tree import ROOT

UNIT = ROOT / "deploy" / "meshnet.service"


def read_sysctls():
    return {path.read_text().strip() for path in Path("/proc/sys/net/bridge").glob("*-call-*")}


def test_unit_loads_the_module_without_filtering_other_bridges(tmp_path):
    [line] = re.findall(r"^ExecStartPre=-\+(.*load_modules.*)", UNIT.read_text(), re.MULTILINE)
    command = shlex.split(line.replace(str(paths.PYTHON), sys.executable))
    # The search path hides this machine's dockerd, for which the defaults might stay.
    (tmp_path / "modprobe").symlink_to(shutil.which("modprobe"))
    assert not Path("/sys/module/br_netfilter").exists()
    try:
        subprocess.run(command, check=True, env=os.environ | {"PATH": str(tmp_path)})
        assert read_sysctls() == {"0"}
        Path("/proc/sys/net/bridge/bridge-nf-call-iptables").write_text("1")
        subprocess.run(command, check=True)
        assert read_sysctls() == {"0", "1"}
    finally:
        subprocess.run(["modprobe", "-r", "br_netfilter"], check=True)


def test_module_is_loaded_by_a_process_that_has_no_modprobe(monkeypatch):
    assert not Path("/sys/module/br_netfilter").exists()
    create_bridge("pods", bytes.fromhex("020000000001"), 1500)
    try:
        with monkeypatch.context() as patch:
            patch.setenv("PATH", "/nonexistent")
            netfilter = BridgeNetfilter()
            netfilter.prepare(find_link("pods"), [4], is_kubernetes=True)
            assert netfilter.enable(find_link("pods")) == ""
        assert find_link("pods").filtered_versions == {4}
        assert read_sysctls() == {"1"}
    finally:
        delete_link(find_link("pods").index)
        # The module would filter the bridges of all later tests in this guest.
        subprocess.run(["modprobe", "-r", "br_netfilter"], check=True)


def test_unloaded_module_is_loaded_again_or_reported(monkeypatch):
    create_bridge("pods", bytes.fromhex("020000000001"), 1500)
    netfilter = BridgeNetfilter()

    def apply():
        netfilter.prepare(find_link("pods"), [4, 6], is_kubernetes=False)
        return netfilter.enable(find_link("pods"))

    # The guest's root file system is an overlay that vanishes with it.
    (blacklist := Path("/etc/modprobe.d/meshnet-test.conf")).parent.mkdir(exist_ok=True)
    monkeypatch.setattr(br_netfilter, "_MIN_INDEPENDENT_DOCKER", (0, 0))
    try:
        for _ in range(2):
            assert (apply(), read_sysctls()) == ("", {"0"})
            subprocess.run(["rmmod", "br_netfilter"], check=True)  # This keeps the bridges.
        blacklist.write_text("install br_netfilter /bin/false\n")
        assert "br_netfilter" in apply()
    finally:
        blacklist.unlink(missing_ok=True)
        delete_link(find_link("pods").index)
        subprocess.run(["modprobe", "-r", "br_netfilter"], check=True)
