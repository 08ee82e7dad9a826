"""The policy holds when its prerequisites, rules or processes fail, and leaves nothing behind."""

import json
import os
import re
import shutil
import signal
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from meshnet.settings.options import EXIT_REPLACED
from netns.fixtures import tools
from netns.fixtures.attaching import AUTO
from netns.fixtures.firewalls import set_br_netfilter
from netns.fixtures.policies import apply_policy, attach_labelled, post_policy
from netns.fixtures.probes import TIMEOUT_S, Prober, list_probes
from netns.fixtures.takeover import NumberedStream
from netns.fixtures.tools import assert_succeeds, wait_until

POLICY = '[db]\nselect = "service=db"\naccept = [{ from = "service=api" }]\n'
BLOCKED = "policy-containers-blocked"
LINK_OPTIONS = r"(nf_call_ip6?tables|group_fwd_mask) (\w+)"


class Setup:
    """One host on which only the bridge's own options enable br_netfilter, and three containers."""

    def __init__(self, site, *options):
        self.namespace = site.underlay.hosts[0]
        set_br_netfilter(self.namespace, True)
        set_br_netfilter(self.namespace, False)
        self.host = site.host(1, *options or AUTO)
        self.db, self.api, self.web = (
            attach_labelled(self.host, site.box(), service=name) for name in ("db", "api", "web")
        )
        self.prober = site.enter_context(Prober())
        self.allowed = list_probes(self.api, self.db) + list_probes(self.db, self.web)
        self.refused = list_probes(self.web, self.db)
        self.unrelated = list_probes(self.web, self.api)

    def enforce(self):
        apply_policy(self.host, POLICY)
        self.expect_enforced()

    def expect_enforced(self):
        self.prober.expect(self.allowed + self.unrelated, self.refused)

    def run(self, *command):
        return assert_succeeds(self.namespace.run(*command))

    def list_policy_tables(self):
        return [line for line in self.run("nft", "list", "tables").splitlines() if "policy" in line]

    def read_link_options(self):
        """Return the options of all links that the policy sets, where they are not 0."""
        options = re.findall(LINK_OPTIONS, self.run("ip", "-details", "link"))
        return {name for name, value in options if int(value, 0)}

    def list_enforcers(self):
        tasks = Path(f"/proc/{self.host.process.pid}/task")
        children = (pid for path in tasks.glob("*/children") for pid in _read(path).split())
        return [int(pid) for pid in children if b"enforcer" in _read(f"/proc/{int(pid)}/cmdline")]

    def wait_for_no_remains(self):
        def list_remains():
            return [*self.list_policy_tables(), *self.read_link_options(), *self.list_enforcers()]

        try:
            wait_until(lambda: not list_remains(), TIMEOUT_S, "the policy's removal")
        finally:
            assert list_remains() == []


def _read(path):
    try:
        return Path(path).read_bytes()
    except OSError:  # The process or thread has exited.
        return b""


@pytest.fixture
def module_marker(site, monkeypatch):
    """Make the nodes consider br_netfilter loaded only while the returned file exists."""
    marker, modprobe = site.directory / "sysctl", site.directory / "modprobe"
    modprobe.write_text('#!/bin/sh\necho "$1 is not for this test" >&2; exit 1\n')
    modprobe.chmod(0o755)
    program = (
        "from pathlib import Path; from meshnet.linux.firewall import br_netfilter;"
        f"br_netfilter._SYSCTL = Path('{marker}'); from meshnet.node.__main__ import main; main()"
    )
    monkeypatch.setattr(tools, "NODE", (sys.executable, "-c", program))
    monkeypatch.setenv("PATH", str(site.directory), prepend=":")
    return marker


def test_selected_containers_are_blocked_while_br_netfilter_is_missing(site, module_marker):
    setup = Setup(site)
    (path := site.directory / "policy.toml").write_text(POLICY)
    result = setup.host.run_cli("policy", "apply", path, "--json")
    assert (result.returncode, json.loads(result.stdout)["hosts"][0]["state"]) == (3, "blocked")
    setup.prober.expect(setup.unrelated, setup.allowed + setup.refused)
    assert "br_netfilter is not for this test" in setup.host.trouble(BLOCKED)["text"]
    late = attach_labelled(setup.host, site.box(), service="db")
    setup.prober.check(setup.unrelated, list_probes(setup.api, late))

    module_marker.touch()
    setup.expect_enforced()
    wait_until(lambda: not setup.host.troubles(), TIMEOUT_S, "the end of the trouble")

    module_marker.unlink()
    setup.prober.expect(setup.unrelated, setup.allowed + setup.refused)
    setup.host.trouble(BLOCKED)


def test_host_that_cannot_write_its_rules_is_reported_as_failed(site, monkeypatch):
    marker, wrapper = site.directory / "broken", site.directory / "nft"
    wrapper.write_text(f'#!/bin/sh\ntest -e {marker} && exit 1\nexec {shutil.which("nft")} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", str(site.directory), prepend=":")
    host = site.host(1, *AUTO)

    def get_state():
        return post_policy(host, POLICY)["hosts"][0]["state"]

    marker.touch()
    assert get_state() == "failed"
    marker.unlink()
    wait_until(lambda: get_state() == "in-force", TIMEOUT_S, "the rules")


def test_damaged_rules_and_cleared_options_are_restored(site):
    setup = Setup(site)
    setup.enforce()
    inet, bridge = (f"{family} meshnet_policy_meshbr0" for family in ("inet", "bridge"))

    def read_state():
        """Return the policy's rules in any order, except its logs, and the links' options."""
        listings = (setup.namespace.run("nft", "-s", f"list table {t}") for t in (inet, bridge))
        blocks = (block for each in listings for block in re.split(r"\n\n|\n}", each.stdout))
        words = Counter(re.findall(r"[\w.:]+", " ".join(b for b in blocks if "dynamic" not in b)))
        return words, re.findall(LINK_OPTIONS, setup.run("ip", "-details", "link"))

    original = read_state()
    for damage in (
        "nft flush ruleset",
        f"nft delete table {inet}",
        f"nft delete table {bridge}",
        f"nft flush chain {inet} forward_ingress",
        f"nft flush chain {bridge} prerouting",
        f"nft flush map {inet} ingress4",
        f"nft flush set {bridge} macs",
        f"nft insert rule {inet} forward_ingress accept",
        f"nft add table {inet} '{{ flags dormant; }}'",
        "ip link set meshbr0 type bridge nf_call_iptables 0 nf_call_ip6tables 0",
        f"ip link set {setup.web.port} type bridge_slave group_fwd_mask 0",
    ):
        setup.run("sh", "-c", damage)
        wait_until(lambda: read_state() == original, TIMEOUT_S, f"the repair of `{damage}`")
    setup.expect_enforced()


def test_no_forbidden_datagram_passes_while_processes_stop_and_start(site):
    setup = Setup(site)
    host = setup.host
    setup.enforce()
    forbidden = site.enter_context(NumberedStream(setup.web, setup.db, setup.db.address, 0.001))
    allowed = site.enter_context(NumberedStream(setup.api, setup.db, setup.db.address))

    def wait_for_control():
        """Wait until the node has an enforcer again, which has written its own rules."""
        wait_until(setup.list_enforcers, TIMEOUT_S, "the enforcer")
        box = attach_labelled(host, site.box(), service="api")
        setup.prober.check(list_probes(box, setup.db), setup.refused)

    [enforcer] = setup.list_enforcers()
    os.kill(enforcer, signal.SIGKILL)
    wait_until(lambda: enforcer not in setup.list_enforcers(), TIMEOUT_S, "the enforcer's exit")
    wait_for_control()
    for number in (signal.SIGTERM, signal.SIGKILL):
        [enforcer] = setup.list_enforcers()
        host.stop(number)
        wait_until(lambda p=enforcer: not _read(f"/proc/{p}/cmdline"), TIMEOUT_S, "its exit")
        setup.prober.check(setup.allowed, setup.refused)
        host.start()
        wait_for_control()
    predecessor = host.process
    site.callback(predecessor.wait)
    site.callback(predecessor.kill)
    host.options += ("--take-over",)
    host.start()
    assert predecessor.wait(TIMEOUT_S) == EXIT_REPLACED
    host.wait_up()
    wait_for_control()

    assert allowed.list_lost() == []
    assert forbidden.count_arrived() == 0


def test_last_policy_leaves_no_table_process_or_option_even_after_a_restart(site):
    setup = Setup(site)
    for is_restarted in (False, True):
        apply_policy(setup.host, "guards = false\n" + POLICY)
        setup.expect_enforced()
        assert len(setup.read_link_options()) == 3
        if is_restarted:
            setup.host.stop(signal.SIGKILL)
            setup.host.start()
        assert setup.host.run_cli("policy", "rm", "db").returncode == 0
        setup.wait_for_no_remains()
        setup.prober.check(setup.allowed + setup.refused)


def test_the_report_has_its_policy_section_while_the_enforcer_stops(site):
    setup = Setup(site)
    setup.enforce()
    with ThreadPoolExecutor() as pool:
        removal = pool.submit(post_policy, setup.host, "guards = false")
        while not removal.done() or setup.list_enforcers():
            assert "pid" in setup.host.report()["policy"]
        removal.result()


def test_fragments_are_judged_as_whole_packets_and_arrive(site):
    setup = Setup(site)
    apply_policy(setup.host, POLICY.replace(" }", ', ports = ["80/udp"] }'))
    allowed, refused = (
        list_probes(client, setup.db, protocols=["udp"], size_bytes=5000)
        for client in (setup.api, setup.web)
    )
    # Ports made by hand keep the default MTU, which exceeds the bridge's.
    wide = site.box(), site.box()
    for number, box in enumerate(wide, 1):
        peer = f"peer name eth0 netns {box.pid}"
        setup.namespace.ip(f"link add v{number} up master meshbr0 type veth {peer}")
        box.addresses = [f"10.32.9.{number}/12"]
        box.ip(f"addr add {box.addresses[0]} dev eth0", "link set eth0 up")
    allowed += list_probes(*wide, protocols=["udp"], size_bytes=5000)
    refused += list_probes(wide[0], setup.db, protocols=["udp"], size_bytes=5000)[:1]
    setup.prober.expect(allowed, refused)


def test_stop_without_containers_removes_the_policy_tables(site):
    host = site.host(1, *AUTO)
    apply_policy(host, '[hosts]\nselect = "kind=host"\naccept = []\n')
    list_tables = ("nft", "list", "tables")
    wait_until(lambda: "policy" in host.namespace.run(*list_tables).stdout, TIMEOUT_S, "tables")
    assert host.stop() == 0
    assert host.namespace.run(*list_tables).stdout == ""


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "killed"])
def test_reset_restores_an_external_bridge(site, is_running):
    site.underlay.hosts[0].ip(
        "link add br0 up type bridge nf_call_ip6tables 1", "link add nic0 master br0 type veth"
    )
    setup = Setup(site, "--bridge", "br0", *AUTO)
    setup.enforce()
    if not is_running:
        setup.host.kill()
        setup.namespace.ip("addr flush dev br0")  # The reset must not depend on an address.
    state = () if is_running else ("--state-dir", setup.host.directory / "state")
    assert_succeeds(setup.host.run_cli("reset", "--force", *state))
    setup.host.process.wait(TIMEOUT_S)
    assert setup.run("nft", "list", "tables") == ""
    assert setup.read_link_options() == {"nf_call_ip6tables"}
