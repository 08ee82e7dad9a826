"""The default configuration on each kernel, with ESP and the driver that `auto` selects there."""

import re
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.wire.key_lifetime import REJECT_AFTER_S
from netns.fixtures import diagnosis
from netns.fixtures.attaching import Site
from netns.fixtures.cached import Connection
from netns.fixtures.defaults import DefaultsContract
from netns.fixtures.diagnosis import DiagnosisContract
from netns.fixtures.eviction import LockedMesh, check_esp_eviction
from netns.fixtures.survival import Scene
from netns.fixtures.tools import wait_until
from support.flow_cache import has_cache
from support.matrix import deep_only
from vm.checks import assert_no_kernel_warning
from vm.ipsec_flush import check_ipsec_flush

pytestmark = pytest.mark.usefixtures("kernel")


def list_spis(lab):
    listings = (host.namespace.run("ip", "xfrm", "state").stdout for host in lab.hosts)
    return {spi for listing in listings for spi in re.findall(r"spi (\w+)", listing)}


class EspContract(DefaultsContract):
    path, protocol = "fastpath", socket.IPPROTO_ESP
    driver: str

    @classmethod
    def prepare(cls, site):
        """Rekey early, because emulating the default key lifetime takes minutes."""
        return "--rekey-after", "20s"

    def test_node_uses_the_driver(self, lab):
        assert [host.report()["fastpath"]["driver"] for host in lab.hosts] == [self.driver] * 2
        assert Path("/sys/module/openvswitch").exists() == (self.driver != "vxlan")

    def test_flow_cache_is_hit_or_status_says_why(self, lab):
        with Connection(lab.api, lab.stranger, "tcp") as connection:
            if has_cache(lab.hosts[0]):
                connection.warm_up(*lab.hosts)
                return
            connection.exchange()
        status = lab.hosts[0].report()["flow_cache"]
        assert (status["active"], status["hits"]) == (False, 0)
        assert "6.6" in status["reason"]
        assert status["reason"] in " ".join(lab.hosts[0].run_cli("status", "-v").stdout.split())

    @deep_only
    def test_rekey_loses_no_connection(self, lab, talks):
        before = list_spis(lab)
        assert before
        wait_until(lambda: list_spis(lab).isdisjoint(before), REJECT_AFTER_S, "new keys", 5)
        assert list_spis(lab)

    def test_standing_connections_survive_a_conntrack_flush_and_the_first_policy(self, lab):
        scene = Scene(lab)
        scene.check("Conntrack is flushed", has_service=False)
        scene.check("The first policy is applied")

    def test_kernel_logs_no_warning(self, lab):
        assert_no_kernel_warning()


@deep_only(
    "test_diagnose_names_a_firewall_that_drops_dns_queries",
    "test_diagnose_agrees_with_real_connections",
)
class TestVxlan(DiagnosisContract, EspContract):
    """An ordinary host. The diagnoses replace the deployment's policy, and so run last."""

    driver = "vxlan"

    @pytest.fixture(autouse=True)
    def _sample_seeds(self, monkeypatch):
        """The `netns` tier runs the remaining seeds."""
        monkeypatch.setattr(diagnosis, "SEEDS", diagnosis.SEEDS[:3])


def test_eviction_ends_the_encrypted_fast_path():
    with tempfile.TemporaryDirectory() as directory, Site(Path(directory), 2) as site:
        check_esp_eviction(LockedMesh(site, 2), "vxlan")
    assert_no_kernel_warning()


def test_flushed_ipsec_policies_let_no_plaintext_pass():
    check_ipsec_flush("vxlan", ipv6=False)


def test_lab_partitions_hosts_although_br_netfilter_is_loaded():
    subprocess.run(["modprobe", "br_netfilter"], check=True)
    with Underlay(2) as underlay:
        ping = "ping", "-c1", Underlay.ipv4(2)
        assert underlay.hosts[0].run(*ping, "-w20").returncode == 0
        underlay.cut(2)
        assert underlay.hosts[0].run(*ping, "-w2").returncode != 0
