"""With ESP, each driver's traffic hits the flow cache, and no cached packet leaves in plaintext."""

import contextlib
import os
import socket
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import UNDERLAY_IPV4
from meshnet.client import Client
from meshnet.wire.fast_path import ESP_CIPHER_NAME
from netns.fixtures.attaching import Site
from netns.fixtures.balancing import create_service, list_addresses
from netns.fixtures.cached import POLICY, SERVER_PORT, Connection, stopped
from netns.fixtures.deployment import Deployment
from netns.fixtures.fast_path import split_ip_frame, start_private_switch
from netns.fixtures.policies import attach_labelled, post_policy, wait_in_force
from netns.fixtures.tools import (
    MARKER_BYTES,
    Capture,
    assert_succeeds,
    mac_address,
    run_command,
    wait_until,
)
from support.flow_cache import TIMEOUT_S, expect_hits, read_counter
from support.matrix import deep_only
from vm.checks import assert_no_kernel_warning

pytestmark = [deep_only, pytest.mark.usefixtures("kernel")]

OTHER_SUBNET = "198.51.100.0/24"
_SEND_INTERVAL_S = 0.02


class Lab(Deployment):
    """A ``client`` on the first host, and a ``server`` with a policy and ``vips`` on the second."""

    def __init__(self, site, *options):
        super().__init__(site, "fastpath", "--rekey-after", "5s", *options)
        self.client = attach_labelled(self.hosts[0], site.box(), tier="client")
        self.server = attach_labelled(self.hosts[1], site.box(), tier="server")
        post_policy(self.hosts[0], POLICY)
        wait_in_force(self.hosts)
        self.vips = create_service(self.hosts, "vip", "tier=server")

    def connect(self, *arguments):
        return Connection(self.client, self.server, *arguments)

    def count_fallbacks(self):
        return sum(host.log_text().count("fast path not in use") for host in self.hosts)

    def wait_for_cipher(self, cipher=ESP_CIPHER_NAME):
        def is_in_use():
            rows = [row for host in self.hosts for row in host.report()["connections"]]
            return [(row["path"], row["cipher"]) for row in rows] == [("fastpath", cipher)] * 2

        wait_until(is_in_use, TIMEOUT_S, f"the fast path with the cipher {cipher}")


class PlaintextError(AssertionError):
    """A frame between the containers was readable on the underlay."""


class Wiretap(Capture):
    """A capture of the underlay. Leaving its block asserts that it has ESP, and no plaintext."""

    def __init__(self, lab):
        # Each frame between the containers has both addresses, whatever its payload.
        self._macs = [mac_address(box, "ethmesh") for box in (lab.client, lab.server)]
        super().__init__(lab.site.underlay.hub)

    def list_spis(self):
        packets = map(split_ip_frame, self.frames())
        return {body[:4] for protocol, body in packets if protocol == socket.IPPROTO_ESP}

    def list_plaintext(self):
        return [each[:160].hex() for each in self.frames() if any(m in each for m in self._macs)]

    def __exit__(self, error_type, *_):
        try:
            if leaks := self.list_plaintext():
                raise PlaintextError(len(leaks), leaks[:5])
            assert error_type or self.list_spis()
        finally:
            super().__exit__()


@contextlib.contextmanager
def stream(connection):
    """Keep sending datagrams in both directions of a flow, whether or not they arrive."""
    is_stopped = threading.Event()

    def send():
        while not is_stopped.wait(_SEND_INTERVAL_S):
            for end in (connection.near, connection.far):
                with contextlib.suppress(OSError):  # An ICMP error has arrived.
                    end.send(os.urandom(MARKER_BYTES))

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            yield
        finally:
            is_stopped.set()
            sending.result()


def wait_for_no_xfrm_policy(host):
    """Wait until no peer has a policy. Those for all senders have another priority."""
    command = "ip", "xfrm", "policy", "list", "priority", "0"
    wait_until(lambda: not host.namespace.run(*command).stdout, 60, "no IPsec policy")


def test_programs_load_with_only_the_services_capabilities():
    """The verifier is stricter without CAP_PERFMON and CAP_SYS_ADMIN."""
    script = "from meshnet.linux.flow_cache.cache import FlowCache\n"
    script += "for each in False, True: FlowCache('none', has_shortcut=each).close()"
    limits = "--bounding-set=-all,+bpf,+net_admin", "--inh-caps=-all"
    assert_succeeds(run_command("setpriv", *limits, sys.executable, "-c", script, timeout_s=300))


class CachedEspContract:
    """The tests of a class share one `Lab`, and run in order."""

    driver: str
    expected_warnings = ()

    @classmethod
    def prepare(cls, site):
        """Set up the hosts before their nodes start, and return additional options."""
        return ()

    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls):
        with tempfile.TemporaryDirectory() as directory, Site(Path(directory)) as site:
            lab = Lab(site, *cls.prepare(site))
            lab.expected_warnings = cls.expected_warnings
            yield lab

    @pytest.fixture(autouse=True)
    def _check_kernel(self, lab):
        """Fail a test in which the kernel warns, and show the nodes' logs."""
        yield
        for host in lab.hosts:
            print(host.log_text())
        assert_no_kernel_warning()

    @pytest.fixture
    def flow(self, lab):
        lab.wait_for_cipher()
        with lab.connect() as connection:
            yield connection.warm_up(*lab.hosts)

    def test_cached_data_is_intact_and_encrypted(self, lab):
        assert [host.report()["fastpath"]["driver"] for host in lab.hosts] == [self.driver] * 2
        targets = [(each, SERVER_PORT) for each in list_addresses(lab.server)]
        fallbacks = lab.count_fallbacks()
        with Wiretap(lab):
            for target in targets + [(vip, 80) for vip in lab.vips]:
                for protocol, size in (("tcp", 30_000), ("udp", 1200)):
                    with lab.connect(protocol, *target) as connection:
                        connection.warm_up(*lab.hosts)
                        with expect_hits(*lab.hosts):
                            connection.exchange(4, size)
        assert lab.list_warnings() == []
        assert lab.count_fallbacks() == fallbacks
        assert [read_counter(host, "shortcut_hits") for host in lab.hosts] == [0, 0]

    def test_rekey_leaks_nothing(self, lab, flow):
        with Wiretap(lab) as wires, stream(flow), expect_hits(*lab.hosts):
            wait_until(lambda: len(wires.list_spis()) >= 4, TIMEOUT_S, "new keys", 1)

    def test_deleted_sas_stop_a_cached_flow(self, lab, flow):
        one = lab.hosts[0]
        with Wiretap(lab):
            flow.exchange()
            with expect_hits(one), stopped(one):
                one.namespace.ip("xfrm state flush")
                assert not any(flow.is_delivered() for _ in range(3))
            with stream(flow):
                wait_until(lambda: one.namespace.run("ip", "xfrm", "state").stdout, 60, "new SAs")
                lab.wait_for_cipher()

    def test_killed_and_restarted_node_leaks_nothing(self, lab, flow):
        with Wiretap(lab), stream(flow):
            lab.hosts[0].kill()
            time.sleep(1.5)
            lab.hosts[0].start()
            lab.wait_for_cipher()
            with expect_hits(*lab.hosts):
                time.sleep(2)

    def test_removed_peer_gets_no_plaintext(self, lab, flow):
        one, two = lab.hosts

        def is_gone():
            return any(row["gone"] is not None for row in one.report()["peers"])

        with Wiretap(lab), stream(flow), expect_hits(one):
            two.kill()
            wait_until(is_gone, TIMEOUT_S, "an unreachable peer")
            Client(one.api).rmpeer(["host-2"])
            wait_for_no_xfrm_policy(one)
            time.sleep(1.5)


class TestDatapath(CachedEspContract):
    driver = "odp"

    @classmethod
    def prepare(cls, site):
        return "--fastpath", "odp"


class TestShortcutForOtherSubnets(CachedEspContract):
    """test_vm_defaults.py rekeys and restarts with this driver and no shortcut."""

    driver = "vxlan"
    expected_warnings = ("in trusted subnets are not encrypted",)

    @classmethod
    def prepare(cls, site):
        (config := site.directory / "meshnet.toml").write_text(
            f'trusted-subnets = ["{OTHER_SUBNET}"]'
        )
        # The shortcut needs IPv4, and a restarted node could otherwise reconnect over IPv6.
        return "--tunnel-shortcut", "--config", str(config), "--listen", "0.0.0.0:6783"

    @staticmethod
    def trust(lab, subnet):
        (lab.site.directory / "meshnet.toml").write_text(f'trusted-subnets = ["{subnet}"]')
        for host in lab.hosts:
            host.call_api("POST", "reload")

    def test_revoked_trust_ends_the_shortcut(self, lab, flow):
        self.trust(lab, UNDERLAY_IPV4)
        # The report shows the new session's cipher a moment before the tunnel follows it.
        for host in lab.hosts:
            wait_for_no_xfrm_policy(host)
        lab.wait_for_cipher("none")
        # The control: the same capture finds the plaintext of a trusted subnet.
        with pytest.raises(PlaintextError), Wiretap(lab):
            flow.exchange()
        flow.warm_up(*lab.hosts, name="shortcut_hits")
        with stream(flow):
            self.trust(lab, OTHER_SUBNET)
            lab.wait_for_cipher()
            before = [read_counter(host, "shortcut_hits") for host in lab.hosts]
            with Wiretap(lab), expect_hits(*lab.hosts):
                time.sleep(2)
        assert [read_counter(host, "shortcut_hits") for host in lab.hosts] == before

    def test_removed_peer_gets_no_plaintext(self, lab, flow):
        """This test leaves one node, and so must follow the others."""
        super().test_removed_peer_gets_no_plaintext(lab, flow)


class TestOpenVSwitch(CachedEspContract):
    driver = "ovs"

    @classmethod
    def prepare(cls, site):
        for number, host in enumerate(site.underlay.hosts[:2], 1):
            site.variables[number] = (f"OVS_RUNDIR={start_private_switch(host, site).directory}",)
        return ()
