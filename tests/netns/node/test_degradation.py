"""A missing part of nftables disables only what needs it, and `meshnet check-host` finds it."""

import re
import shutil
import signal

import pytest

from meshnet.linux import kernel
from netns.fixtures.attaching import AUTO
from netns.fixtures.degradation import BASIC_PROGRAMS, USES, RejectingNft, Scenario, check_host
from netns.fixtures.policies import post_policy
from netns.fixtures.probes import TIMEOUT_S
from netns.fixtures.tools import MESHNET, wait_until
from support.docs_examples import first_words, list_examples_with_output
from support.matrix import deep_only
from support.ovs_probe import has_datapath
from support.prerequisites import has_esp

GUARDS = "policy-guards-missing"
NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
TRUSTED = ("--trusted-subnets", "192.0.2.0/24")
# These parts of a kernel cannot be removed at run time, so the node probes a directory instead.
SMALL_KERNEL = """
import contextlib
from pathlib import Path
from meshnet.feature import Feature, Parts
from meshnet.linux import kernel

kernel._PROC = root = Path(__file__).parent
kernel._CGROUP_ROOTS = (root,)
(root / "cgroup.controllers").write_text("cpu io")
FEATURE = Feature("small", lambda node: contextlib.nullcontext(Parts()))
"""


def list_missing(host):
    return {row["about"] for row in host.report()["troubles"] if "kernel-feature" in row["id"]}


def test_policy_is_enforced_and_containers_start_without_the_bridge_family(site, monkeypatch):
    nft = RejectingNft(site.directory, monkeypatch, "table bridge ")
    scenario = Scenario(site)
    host = scenario.host

    def read_handle():
        listing = host.namespace.run("nft", "-a", "list table inet meshnet_policy_meshbr0").stdout
        return re.search(r"# handle (\d+)", listing)[1]

    handle = read_handle()
    scenario.expect({"guards"})
    assert "CONFIG_NF_TABLES_BRIDGE" in host.trouble(GUARDS)["advice"]
    assert read_handle() == handle, "a new container must not cause a rewrite of the other table"
    assert host.report()["policy"]["guarded"] == 0
    assert "group_fwd_mask 0xfffd" not in host.namespace.run("ip", "-details", "link").stdout

    nft.accept_all()
    scenario.attach("web")
    assert host.report()["policy"]["guarded"] == 6
    wait_until(lambda: GUARDS not in host.troubles(), TIMEOUT_S, "the end of the trouble")


@deep_only
def test_only_selected_containers_are_blocked_without_any_table(site, monkeypatch):
    nft = RejectingNft(site.directory, monkeypatch, "table (bridge|inet) ")
    scenario = Scenario(site)
    scenario.expect_policy(is_enforced=False)
    selected = scenario.allowed + scenario.refused

    scenario.host.stop(signal.SIGKILL)
    addresses = (f"addr replace {each} dev ethmesh" for each in scenario.db.addresses)
    scenario.db.ip("link set ethmesh down", "link set ethmesh up", *addresses)
    scenario.prober.check(scenario.unrelated, selected)

    nft.accept_all()
    scenario.host.start()
    scenario.prober.check(scenario.allowed, scenario.refused)


@deep_only
def test_removing_the_policy_releases_the_blocked_containers(site, monkeypatch):
    RejectingNft(site.directory, monkeypatch, "table (bridge|inet) ")
    scenario = Scenario(site)
    scenario.prober.check(scenario.unrelated, scenario.allowed)
    post_policy(scenario.host, "")
    scenario.prober.expect(scenario.allowed + scenario.refused)


@deep_only
def test_only_selected_containers_are_blocked_without_nft(site, monkeypatch):
    for name in BASIC_PROGRAMS:
        (site.directory / name).symlink_to(shutil.which(name))
    monkeypatch.setenv("PATH", str(site.directory))
    scenario = Scenario(site, "--no-isolation")
    scenario.expect_policy(is_enforced=False)
    assert "Install nftables" in scenario.host.trouble("policy-containers-blocked")["advice"]
    assert "nft" in check_host(scenario.host.namespace)["missing"]


@deep_only
@pytest.mark.parametrize(
    ("pattern", "lost", "option"),
    [
        ("table inet ", {"policy", "services"}, "CONFIG_NF_TABLES_INET"),
        ("table (ip|ip6|inet) ", USES - {"guards"}, "CONFIG_NF_TABLES_IPV4"),
        ("table ip6 ", {"isolation"}, "CONFIG_NF_TABLES_IPV6"),
    ],
    ids=["inet", "ip", "ip6"],
)
def test_a_missing_family_disables_only_its_uses(site, monkeypatch, pattern, lost, option):
    RejectingNft(site.directory, monkeypatch, pattern)
    Scenario(site).expect(lost, option)


@deep_only
def test_all_rules_work_without_conntrack_timeouts(site, monkeypatch):
    RejectingNft(site.directory, monkeypatch, "ct timeout")
    Scenario(site).expect(set(), "CONFIG_NF_CONNTRACK_TIMEOUT")


def test_check_host_finds_what_is_missing_and_changes_nothing(site, monkeypatch):
    namespace = site.underlay.hosts[0]
    state = "ip -d link; ip rule; nft list ruleset; ip xfrm state; sysctl net.ipv4.conf net.bridge"
    before, whole = namespace.run("sh", "-c", state).stdout, check_host(namespace)
    assert namespace.run("sh", "-c", state).stdout == before
    assert not [each for each in whole["missing"] if each.startswith("nft")]
    assert None not in [row["available"] for row in whole["features"]]

    RejectingNft(site.directory, monkeypatch, "table bridge \njhash")
    report = check_host(namespace)
    assert report["missing"] - whole["missing"] == {"nft-bridge", "nft-hash"}
    [row] = (each for each in report["features"] if each["id"] == "nft-hash")
    assert row["command"] == ("modprobe nft_hash" if kernel.MODULES.exists() else "")

    printed = namespace.run(*MESHNET, "check-host").stdout.splitlines()
    [example] = list_examples_with_output("check-host")
    assert set(first_words(example.output)) <= set(first_words(printed))


def test_node_gets_the_predicted_data_path_and_names_what_a_better_one_needs(site):
    report = check_host(site.underlay.hosts[0])
    assert ("esp" not in report["missing"]) == has_esp()
    assert ("openvswitch" not in report["missing"]) == has_datapath()
    default, trusting = site.host(1, *AUTO), site.host(2, *AUTO, *TRUSTED)
    for host, path in ((default, "data_path"), (trusting, "trusted_data_path")):
        assert report[path] == (host.report()["fastpath"]["driver"] or "user")
    assert ("CONFIG_INET_ESP" in str(default.report()["troubles"])) == ("esp" in report["missing"])
    assert list_missing(trusting) == set()
    if "openvswitch" in report["missing"]:
        assert trusting.report()["fastpath"]["skipped"] == ""
        [row] = (each for each in report["features"] if each["id"] == "openvswitch")
        assert ("vxlan" in row["advice"], row["command"]) == (True, "")


@deep_only
def test_missing_esp_is_a_trouble_while_a_peer_is_not_trusted(site):
    if has_esp():
        pytest.skip("not on this machine: a kernel without ESP")
    host = site.host(1, *AUTO, *TRUSTED)
    peer = site.host(2, *AUTO, target=1)
    wait_until(lambda: list_missing(host) == {"esp"}, 30, "the trouble")
    peer.stop()
    wait_until(lambda: not list_missing(host), 30, "the end of the trouble")


@deep_only  # An unwatched node looks for containers every 28 s.
def test_features_that_fail_silently_are_troubles_where_they_are_needed(site):
    (feature := site.directory / "small_kernel.py").write_text(SMALL_KERNEL)
    options = *AUTO, "--fastpath", "off", "--feature", str(feature)
    assert list_missing(site.host(2, *options, "--no-multicast-snooping")) == {"packet"}
    host = site.host(1, *options)
    assert list_missing(host) == {"packet", "multicast"}
    host.attach(site.box())
    expected = {"packet", "multicast", "cgroup-memory"}
    wait_until(lambda: list_missing(host) == expected, 60, "the cgroup's trouble")


@deep_only
def test_check_host_without_root_reports_nothing_as_missing_that_root_finds(site):
    namespace = site.underlay.hosts[0]
    missing = check_host(namespace)["missing"]
    assert check_host(namespace, *NOBODY, "env", "PATH=/usr/bin")["missing"] <= missing
    # A root user namespace that may create no further one has no capability left for the probes.
    confine = 'echo 0 >/proc/sys/user/max_user_namespaces; exec setpriv --bounding-set=-all "$@"'
    report = check_host(namespace, "unshare", "--map-root-user", "sh", "-c", confine, "sh")
    assert report["missing"] <= missing
    assert (report["data_path"], len(report["warnings"])) == (None, 1)


@deep_only
def test_check_host_says_whether_the_underlay_fits_the_encrypted_fast_path(site):
    box = site.box()
    box.ip("link add nic mtu 1450 up type veth peer name wire", "link set wire up")
    box.ip("addr add 198.51.100.1/24 dev nic", "route add default via 198.51.100.2")
    report = check_host(box)
    assert (report["overlay_mtu"], report["warnings"]) == (1359, [])
    box.ip("link set nic mtu 1280")
    [warning] = check_host(box)["warnings"]
    assert "nic" in warning


@deep_only
def test_transient_failure_of_nft_leaves_the_earlier_rules_in_force(site, monkeypatch):
    scenario = Scenario(site)
    scenario.host.stop()
    (site.directory / "nft").write_text("#!/bin/sh\nkill -9 $$\n")
    (site.directory / "nft").chmod(0o755)
    monkeypatch.setenv("PATH", str(site.directory), prepend=":")
    scenario.host.start()
    scenario.host.trouble("policy-not-enforced")
    scenario.prober.check(scenario.allowed, scenario.refused)


@deep_only
def test_node_that_starts_without_policies_releases_the_blocked_containers(site, monkeypatch):
    RejectingNft(site.directory, monkeypatch, "table (bridge|inet) ")
    scenario = Scenario(site)
    scenario.prober.check(scenario.unrelated, scenario.allowed)
    scenario.host.stop()
    for name in ("journal", "snapshot"):
        (scenario.host.directory / "state" / name).unlink(missing_ok=True)
    scenario.host.start()
    # A host without targets waits a minute for peers that may have the policies.
    scenario.prober.expect(scenario.allowed + scenario.refused, timeout_s=100)
