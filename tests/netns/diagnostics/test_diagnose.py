"""`meshnet diagnose` agrees with real connections on the user-space path."""

import shutil

import pytest

from meshnet.troubles import LONGEST_STAY_AWAY_S
from netns.fixtures.attaching import AUTO, Site
from netns.fixtures.deployment import Deployment
from netns.fixtures.diagnosis import Case, Clients, DiagnosisContract, compare, configure, diagnose
from netns.fixtures.routing import get_ruleset, receive_all
from netns.fixtures.tools import udp_socket, wait_until
from support.matrix import deep_only


class TestUserSpace(DiagnosisContract):
    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls, tmp_path_factory):
        with Site(tmp_path_factory.mktemp("d")) as site:
            lab = Deployment(site, "direct", "--fastpath", "off")
            lab.start_workloads()
            yield lab
            assert lab.list_warnings() == []

    def test_probes_reach_no_socket_and_leave_no_table(self, lab):
        configure(lab, "", ["chain input { type filter hook input priority 0; }\n"] * 2)
        two = lab.hosts[1]
        for source, server, address in (
            ("api", lab.stranger, lab.stranger.address),
            ("host-2", two.namespace, two.address()),
        ):
            with udp_socket(server, address, 7005) as inbox:
                verdict, _, report = diagnose(two, Case(source, None, address, 7005, "udp"))
                assert verdict in ("ok", "degraded"), report
                assert receive_all(inbox, 0.1) == []
        assert not any("nftrace" in get_ruleset(host) for host in lab.hosts)

    @pytest.mark.parametrize("detour", ["dnat", "ipv4-mapped"])
    def test_a_hosts_probe_is_dropped_after_a_change_of_destination(self, lab, detour):
        two, server = lab.hosts[1], lab.stranger.address
        rule = f"udp dport 7007 dnat ip to {server}"
        configure(lab, "", ("", f"chain nat {{ type nat hook output priority -100; {rule}; }}\n"))
        address = two.address() if detour == "dnat" else f"[::ffff:{server}]"
        with udp_socket(lab.stranger, server, 7007) as inbox:
            two.call_api("GET", "diagnose", source="host-2", destination=f"{address}:7007/udp")
            assert receive_all(inbox, 0.1) == []

    @deep_only
    @pytest.mark.timeout(600)
    @pytest.mark.parametrize("program", ["iptables-nft", "iptables-legacy"])
    def test_diagnose_names_a_drop_by_iptables(self, lab, program):
        two = lab.hosts[1]
        if not shutil.which(program) or two.namespace.run(program, "-S").returncode:
            pytest.skip(f"not on this machine: {program}, or its tables in the kernel")
        configure(lab, "", ("", ""))
        # The earlier tests' firewalls have made this trouble flap, so it is held down.
        wait_until(
            lambda: not any("bridge-filtered" in host.troubles() for host in lab.hosts),
            LONGEST_STAY_AWAY_S + 30,
            "the end of the earlier firewalls' trouble",
        )
        rule = ("INPUT", "-p", "tcp", "--dport", "7006", "-j", "REJECT")
        assert not two.namespace.run(program, "-A", *rule).returncode
        cases = [Case("api", lab.api, two.address(), 7006, each) for each in ("tcp", "udp")]
        with Clients() as clients:
            clients.serve(two.namespace, "0.0.0.0", 7006)
            tcp, udp = compare(lab, clients, cases)
        assert not two.namespace.run(program, "-D", *rule).returncode
        assert (tcp[:2], udp[:2]) == (("failed", "host-firewall"), ("ok", ""))


def test_diagnose_checks_the_routes_of_a_container_with_a_narrow_subnet(site):
    one, two = site.host(1, *AUTO), site.host(2, *AUTO, target=1)
    web, db = site.box(), site.box()
    one.attach(web, "10.40.0.9/12", names=["web"])
    two.attach(db, "10.33.5.7/24", names=["db"])
    db.run("ip", "route", "del", "default")
    wait_until(lambda: "10.33.5.7" in one.get_endpoints(), 30, "the server's record")

    def check_endpoints(source, destination):
        report = one.call_api("GET", "diagnose", source=source, destination=destination)
        return next((c["status"], c["cause"]) for c in report["checks"] if c["check"] == "endpoint")

    assert check_endpoints("web", "db:5432") == ("failed", "no-route")
    assert check_endpoints("db", "web:80") == ("failed", "no-route")
    assert not db.run("ip", "route", "add", "10.32.0.0/12", "dev", "ethmesh").returncode
    assert web.reaches("10.33.5.7")
    assert check_endpoints("web", "db:5432") == ("ok", "")
