"""A kernel module that cannot be loaded disables only what needs it, and is named.

To save time, a case blocks several modules whose uses are independent.
"""

import subprocess
from pathlib import Path

import pytest

from meshnet.linux.kernel import FEATURES
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.degradation import USES, Scenario, check_host
from netns.fixtures.probes import TIMEOUT_S
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

pytestmark = deep_only

OPTIONS = {feature.id: feature.options for feature in FEATURES}
# The egress hook is newer than Debian 11's kernel.
ALWAYS_MISSING = {"bullseye": {"nft-netdev"}}
UNRELATED_TRUST = "--trusted-subnets", "203.0.113.0/24"
FOREIGN_RULES = "table ip other { chain c { type filter hook forward priority 0; accept; }; }\n"


def unload(module):
    """Unload a module and its users. An earlier test's namespaces release them asynchronously."""
    directory = Path("/sys/module", module)

    def is_unloaded():
        for holder in list(directory.glob("holders/*")):
            unload(holder.name)
        subprocess.run(["rmmod", module], capture_output=True, check=False)
        return not directory.exists()

    wait_until(is_unloaded, TIMEOUT_S, f"the removal of {module}")


@pytest.fixture
def block():
    """Return a function that makes modules absent until the end of the test."""
    (path := Path("/etc/modprobe.d/meshnet-test.conf")).parent.mkdir(exist_ok=True)

    def block(modules):
        path.write_text("".join(f"install {module} /bin/false\n" for module in modules))
        for module in modules:
            unload(module)

    yield block
    path.unlink()


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path, hosts=2) as site:
        yield site


def test_check_host_finds_every_feature_and_does_not_load_br_netfilter(kernel, site):
    unload("br_netfilter")
    report = check_host(site.underlay.hosts[0])
    assert report["missing"] == ALWAYS_MISSING.get(kernel, set())
    assert (report["data_path"], report["warnings"]) == ("vxlan", [])
    assert "openvswitch" in report["loaded_modules"]
    assert not Path("/sys/module/br_netfilter").exists()


# The blocked modules, the uses that are lost, the missing features that a trouble names, the other
# missing features, and the data path.
CASES = {
    "fallbacks": (
        "nft_hash nft_reject_inet nft_limit nfnetlink_log nf_conntrack_netlink esp4",
        set(),
        "nft-hash nft-reject nft-limit nft-log ctnetlink esp",
        "",
        "user",
    ),
    "guards": (
        "nft_meta_bridge nft_numgen vxlan",
        {"guards", "services"},
        "nft-bridge-meta nft-numgen vxlan",
        "",
        "user",
    ),
    "fib": (
        "nft_fib_ipv4 openvswitch act_mirred",
        {"policy"},
        "nft-fib nft-inet-fib tc",
        "openvswitch",
        "vxlan",
    ),
    "masq": (
        "nft_masq br_netfilter seqiv",
        {"egress", "policy", "services"},
        "nft-masq esp",
        "br-netfilter esp6",
        "user",
    ),
    "nat": ("nft_chain_nat udp_diag", {"egress", "services"}, "nft-nat", "sock-diag", "vxlan"),
    "ct": ("nft_ct esp6", USES - {"guards"}, "nft-ct", "esp6 nft-ct-timeout", "vxlan"),
    "nftables": ("nf_tables", USES, "nftables", "", "odp"),
    "nfnetlink": ("nfnetlink", USES, "nftables", "ctnetlink", "odp"),
}


@pytest.mark.parametrize("case", CASES)
def test_missing_modules_disable_only_their_uses(kernel, block, site, case):
    modules, lost, named, unnamed, data_path = CASES[case]
    block(modules.split())
    report = check_host(site.underlay.hosts[0])
    missing = report["missing"] - ALWAYS_MISSING.get(kernel, set())
    assert (missing, report["data_path"]) == ({*named.split(), *unnamed.split()}, data_path)

    if "nft_limit" in modules:  # The node probes only a host that has another firewall.
        site.underlay.hosts[0].nft(FOREIGN_RULES)
    scenario = Scenario(site)
    scenario.expect(lost, *(OPTIONS[each] for each in named.split()))
    assert (scenario.host.report()["fastpath"]["driver"] or "user") == data_path
    if data_path == "odp":
        assert "skipped vxlan" in scenario.host.run_cli("status", "-v").stdout
    elif data_path == "vxlan":
        assert scenario.host.report()["fastpath"]["skipped"] == ""


@pytest.mark.parametrize(
    ("options", "path"),
    [((), "direct"), (UNRELATED_TRUST, "direct"), (("--fastpath", "vxlan"), "fastpath")],
    ids=["auto", "auto-trusting", "named"],
)
def test_only_a_named_driver_uses_esp_without_aes_instructions(kernel, site, options, path):
    (cpu_info := site.directory / "cpuinfo").write_text("flags\t\t: fpu sse2\n")
    script = f'mount --bind {cpu_info} /proc/cpuinfo && exec "$@"'
    slow = site.host(1, *AUTO, *options, release=("unshare", "-m", "sh", "-c", script, "-"))
    fast = site.host(2, *AUTO, target=1)
    assert fast.namespace.run("ping", "-c", "5", "-w", "60", slow.address()).returncode == 0
    for host in (slow, fast):
        host.connection(lambda row: row["path"] == path)
    assert ("AES" in slow.run_cli("status", "-v").stdout) == (path == "direct")
    assert "kernel-feature-missing" not in slow.troubles()


def test_rules_work_without_references_to_named_counters(kernel, block, site):
    """They are a module only before Linux 6.2, so a later kernel must be unaffected."""
    block(["nft_objref"])
    Scenario(site).expect(set(), *[OPTIONS["nft-objref"]] * (kernel != "trixie"))
