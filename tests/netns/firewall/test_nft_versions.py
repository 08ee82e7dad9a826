"""Our tables work with the `nft` of each Debian release, and crash no other release's `nft`.

A node's container image brings its own `nft`, while the host and kube-proxy may have older ones.
"""

import os
import re

import pytest

from meshnet.features.view.packets import filters, rules
from meshnet.features.view.packets.rates import Plan
from meshnet.linux.firewall.incremental.model import TableModel
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import Table
from netns.fixtures.deployment import Deployment
from netns.fixtures.policies import DATA_PATHS
from netns.fixtures.services import query_tcp
from netns.fixtures.tools import assert_succeeds
from support.matrix import IS_DEEP, deep_only
from vm.machine import PARTS

pytestmark = pytest.mark.usefixtures("podman_socket")

OLDEST, OF_IMAGE = "bookworm", "trixie"
SUITES = (OLDEST, OF_IMAGE, "forky") if IS_DEEP else (OLDEST, OF_IMAGE)
TABLES = {
    *(
        f"{family} meshnet_{kind}"
        for family in ("ip", "ip6")
        for kind in ("in", "dns", "probe", "services", "PEER-icmp")
    ),
    "ip meshnet_out",
    "ip meshnet_PEER-plaintext",
    "ip meshnet_timeouts",
    *(f"inet meshnet_{kind}" for kind in ("PEER", "policy", "services")),
    *(f"bridge meshnet_{kind}" for kind in ("out", "dns", "policy", "samples")),
    "netdev meshnet_PEER",
}
# After each change, every reader lists the ruleset, so that short-lived tables are read too.
WRAPPER = """#!/bin/sh
{writer} "$@" || exit
for reader in {readers}; do
  $reader list ruleset >>{directory}/listings 2>>{directory}/errors ||
    echo "$reader exited with status $?" >>{directory}/errors
done
"""


def find_nft(suite):
    if not (program := PARTS / f"nft-{suite}/bin/nft").exists():
        pytest.skip(f"Debian's nft is missing: run tools/vm.sh nft-{suite}")
    return str(program)


def list_table_kinds(listings):
    text = re.sub(r"meshnet_[0-9a-f]{8}\b", "meshnet_PEER", listings.read_text())
    return set(re.findall(r"^table (\w+ meshnet_[\w-]+?)(?:_meshbr0)?(?:\.copy)? ", text, re.M))


@pytest.mark.parametrize(
    "suite", [each if each == OF_IMAGE else pytest.param(each, marks=deep_only) for each in SUITES]
)
def test_each_nft_reads_the_tables_that_another_has_written(site, tmp_path, monkeypatch, suite):
    # A wrapper can outlive its node, and would write while the site's directory is being removed.
    directory, readers = tmp_path, [find_nft(each) for each in SUITES if each != suite]
    script = WRAPPER.format(writer=find_nft(suite), readers=" ".join(readers), directory=directory)
    (directory / "nft").write_text(script)
    (directory / "nft").chmod(0o755)
    # A firewall that drops by default makes the node probe it, with a table of its own.
    firewall = "add table ip theirs\nadd chain ip theirs c { type filter hook input priority 0; }\n"
    site.underlay.hosts[0].nft(firewall + "add rule ip theirs c tcp dport 1 drop\n")
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)
    lab = Deployment(site, "fastpath", *DATA_PATHS["vxlan"])
    lab.start_workloads()
    assert query_tcp(lab.api, lab.db_vips[0]).name == "db"
    lab.hosts[0].call_api("POST", "firewall/check")
    assert (directory / "errors").read_text() == ""
    assert list_table_kinds(directory / "listings") == TABLES
    for reader in readers:
        change = "add set ip theirs s { typeof ip saddr; }; add element ip theirs s { 10.0.0.1 }"
        assert lab.hosts[0].namespace.run(reader, change).returncode == 0
    assert [line for line in lab.list_warnings() if "trusted subnets" not in line] == []


@pytest.mark.parametrize("suite", SUITES)
def test_each_nft_loads_its_listing_of_the_sampling_rules(site, suite):
    plans = [Plan()] * len(filters.DATA_BUDGETS), [Plan()] * len(filters.CONTROL_BUDGETS)
    model = TableModel(TableId("bridge", "samples"), {})
    model.assign(
        Table(model.id, rules.build_chains("mesh0", 1, 2), (*rules.build_sets(*plans, ()),))
    )
    nft, host, saved = find_nft(suite), site.underlay.hosts[0], site.directory / "saved.nft"
    host.nft(model.format_table())
    listing = assert_succeeds(host.run(nft, "list ruleset"))
    saved.write_text(f"flush ruleset\n{listing}")
    assert_succeeds(host.run(nft, "-f", str(saved)))
