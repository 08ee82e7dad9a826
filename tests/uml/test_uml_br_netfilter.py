"""Loading br_netfilter, which is a module in the guest's kernel."""

from __future__ import annotations

import subprocess
from pathlib import Path

from meshnet.linux.firewall.br_netfilter import BridgeNetfilter
from meshnet.linux.links import create_bridge, delete_link, find_link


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
    finally:
        delete_link(find_link("pods").index)
        # The module would filter the bridges of all later tests in this guest.
        subprocess.run(["modprobe", "-r", "br_netfilter"], check=True)
