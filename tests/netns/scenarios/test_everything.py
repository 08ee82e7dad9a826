"""A locked mesh with 20 ms of RTT keeps all features working together, through any two operations.

scenarios/test_features_alone.py covers what one feature would hide by supplying another's state.
"""

import contextlib
import itertools
import socket
import tempfile
from pathlib import Path

import pytest

from meshnet.cli.lab.impairments import Impairments
from netns.fixtures.attaching import Site
from netns.fixtures.balancing import wait_for_slots
from netns.fixtures.defaults import DefaultsContract
from netns.fixtures.deployment import PORT, Conversations, take_over
from netns.fixtures.engines import find_skip_reason
from netns.fixtures.locked_deployment import FullDeployment
from netns.fixtures.office import PREFIXES, SERVER, assert_echo, open_stream, wait_for_gateway
from netns.fixtures.policies import wait_in_force
from netns.fixtures.probes import Prober, list_probes
from netns.fixtures.services import query_tcp
from netns.fixtures.tools import assert_succeeds, wait_until_equal
from support.matrix import deep_only
from support.polling import eventually

pytestmark = [
    pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason()),
    pytest.mark.timeout(600),
]


def restart_all(lab):
    assert [host.stop() for host in lab.hosts] == [0, 0]
    for host in reversed(lab.hosts):
        host.start()


def kill_admin(lab):
    lab.hosts[0].kill()
    lab.hosts[0].start()


def upgrade_member(lab):
    take_over(lab.hosts[1])


def restore_backup(lab):
    """Export on the member, remove one object of each file, and apply the backup on the admin."""
    admin, member = lab.hosts
    removals = ("service rm to-web", "policy rm db", f"route rm {PREFIXES[4]}", "dns rm printer")
    with tempfile.TemporaryDirectory() as backup:
        eventually(lambda: assert_succeeds(member.run_cli("export", backup)))
        for command in removals:
            assert_succeeds(admin.run_cli(*command.split()))
        assert_succeeds(admin.run_cli("apply", backup))
    assert wait_for_slots(lab.hosts, "to-web", 1) == lab.web_vips


OPERATIONS = restart_all, kill_admin, upgrade_member, restore_backup
# These two pairs have every operation.
SAMPLE = (kill_admin, restore_backup), (upgrade_member, restart_all)
PAIRS = [
    pytest.param(*pair, marks=() if pair in SAMPLE else deep_only)
    for pair in itertools.permutations(OPERATIONS, 2)
]


@contextlib.contextmanager
def keep_connections(lab):
    """Fail if a connection is lost that is direct, through a VIP, or routed from Docker.

    They use only what `restore_backup` does not remove.
    """
    targets = (lab.api, lab.db.address, PORT), (lab.api, lab.db_vips[0], 80)
    with (
        Conversations([*targets, (lab.job, lab.web.address, PORT)]) as conversations,
        open_stream(lab.job, 6) as routed,
    ):
        conversations.check()
        yield
        conversations.check()
        assert_echo(routed)


@deep_only("test_takeover_loses_no_connection", "test_restart_loses_no_connection")
class TestEverything(DefaultsContract):
    path, protocol = "direct", socket.IPPROTO_UDP

    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls):
        delay = Impairments(delay_s=0.01)
        with tempfile.TemporaryDirectory() as path, Site(Path(path), impairments=delay) as site:
            lab = FullDeployment(site, cls.path, "--fastpath", "off")
            lab.start_workloads()
            yield lab

    def test_hosts_and_containers_reach_the_lan_through_the_gateway(self, lab):
        for client in (lab.job, lab.stranger, lab.hosts[1].namespace):
            wait_for_gateway(client, 1)
        for host in lab.hosts:
            listed = [row["prefix"] for row in host.call_api("GET", "routes")["routes"]]
            assert listed == list(PREFIXES.values())

    def test_docker_container_uses_names_and_services_and_obeys_the_policy(self, lab):
        def assert_names_resolve():
            for name, address in ("printer", SERVER[4]), ("to-web", lab.web_vips[0]):
                assert address in lab.resolve_in_job(f"{name}.mesh.internal").split()

        eventually(assert_names_resolve)
        assert [query_tcp(lab.job, vip).name for vip in lab.web_vips] == ["web"] * 2
        with Prober() as prober:
            prober.check(list_probes(lab.job, lab.web, 5432), list_probes(lab.job, lab.db, 5432))

    @pytest.mark.parametrize(("first", "second"), PAIRS)
    def test_features_and_connections_survive(self, lab, first, second):
        with keep_connections(lab):
            for operation in (first, second):
                operation(lab)
                lab.wait_for_path()
        wait_in_force(lab.hosts)
        wait_until_equal(lambda: [host.troubles() for host in lab.hosts], [{}, {}], 30, "troubles")
        self.test_hosts_and_containers_reach_the_lan_through_the_gateway(lab)
        self.test_docker_container_uses_names_and_services_and_obeys_the_policy(lab)
        self.test_names_resolve_on_the_local_and_the_remote_host(lab)
        self.test_policy_admits_only_the_allowed_client(lab)
        self.test_services_keep_the_clients_address_and_obey_the_policy(lab)
        self.test_published_ports_lead_to_local_and_remote_containers(lab)
        self.test_egress_is_masqueraded(lab)
