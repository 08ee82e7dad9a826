"""Contract tests for the default configuration, which every data path must pass.

The `netns` tier subclasses them for the user-space path, and the `vm` tier for each driver of the
encrypted fast path. The tests of a class share one `Deployment`, and run in order.
"""

import os
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from meshnet.cli.lab.hosts import Underlay
from netns import forged_frames, multicast
from netns.attaching import Site
from netns.balancing import list_addresses
from netns.cached_probes import cache_frames
from netns.deployment import PORT, PUBLISHED_SERVICE, Conversations, Deployment, take_over
from netns.fast_path import split_ip_frame
from netns.forged_frames import INTERFACE
from netns.naming import parse_dig
from netns.probes import Prober, list_probes
from netns.routing import PUBLISHED, call, delivers
from netns.services import TIMEOUT_S, Reply, query_tcp, query_udp
from netns.tools import (
    MARKER_BYTES,
    Capture,
    raw_socket,
    tcp_connection,
    tcp_listener,
    udp_socket,
    wait_until,
)
from support.matrix import deep_only
from support.view_client import run_view

OUTSIDE = Underlay.ipv4(3)
_BULK_BYTES = 2**20


class DefaultsContract:
    """A subclass names the ``path`` between the nodes and its IP ``protocol`` on the underlay."""

    path: str
    protocol: int

    @classmethod
    def prepare(cls, site):
        """Set up the hosts before their nodes start, and return additional options."""
        return ()

    @pytest.fixture(scope="class")
    @classmethod
    def lab(cls):
        with tempfile.TemporaryDirectory() as directory, Site(Path(directory)) as site:
            lab = Deployment(site, cls.path, *cls.prepare(site))
            lab.start_workloads()
            yield lab

    @pytest.fixture(autouse=True)
    def _stay_healthy(self, lab):
        """Fail a test in which a node warns or leaves its path, and show the nodes' logs."""
        known = len(lab.list_warnings())
        yield
        for host in lab.hosts:
            print(host.log_text())
        assert lab.list_warnings()[known:] == []
        assert lab.list_paths() == [lab.path] * 2

    @pytest.fixture
    def talks(self, lab):
        """Keep connections open, directly and through VIPs, and fail if one ends or leaks."""
        targets = [(lab.api, address, PORT) for address in list_addresses(lab.db)]
        targets += [(lab.api, vip, 80) for vip in lab.db_vips]
        cacheable = len(targets)  # The cache leaves a host's own connections to the bridge.
        targets += [(lab.hosts[1].namespace, lab.web_vips[0], 80)]
        with (
            Capture(lab.site.underlay.hub) as wires,
            Conversations(targets) as inside,
            Conversations(
                [(lab.outside, *PUBLISHED), (lab.outside, *PUBLISHED_SERVICE)]
            ) as outside,
        ):

            def check():
                inside.check()
                outside.check()
                assert wires.has(outside.marker), "the capture sees what is not encrypted"
                assert not wires.has(inside.marker)

            check()
            inside.warm_up(lab.hosts, cacheable)
            yield check
            lab.wait_for_path()
            check()
            inside.warm_up(lab.hosts, cacheable)

    def test_nodes_start_without_a_warning(self, lab):
        assert lab.list_warnings() == []
        assert not any("address restored" in host.log_text() for host in lab.hosts)
        assert [host.troubles() for host in lab.hosts] == [{}, {}]

    def test_bulk_traffic_between_containers_is_intact_and_encrypted(self, lab):
        marker = os.urandom(MARKER_BYTES)
        data = marker * (_BULK_BYTES // MARKER_BYTES)
        for address in list_addresses(lab.stranger):
            with (
                Capture(lab.site.underlay.hub, "port2") as wires,
                tcp_listener(lab.stranger, address, 7000) as listener,
                tcp_connection(lab.api, address, 7000) as client,
                listener.accept()[0] as server,
                server.makefile("rb") as stream,
                ThreadPoolExecutor(1) as pool,
            ):
                server.settimeout(TIMEOUT_S)
                pool.submit(client.sendall, data)
                assert stream.read(len(data)).count(marker) == len(data) // MARKER_BYTES
                assert not wires.has(marker)
                packets = map(split_ip_frame, wires.frames())
                assert sum(len(body) for kind, body in packets if kind == self.protocol) > len(data)

    def test_isolation_keeps_the_lan_out(self, lab):
        lab.outside.ip(f"route replace 10.32.0.0/12 via {Underlay.ipv4(1)}")
        one = lab.hosts[0]
        assert delivers(lab.outside, one.namespace, Underlay.ipv4(1), timeout_s=TIMEOUT_S)
        assert not delivers(lab.outside, one.namespace, one.address())
        for box in (lab.api, lab.stranger):
            assert not delivers(lab.outside, box, box.address)

    def test_egress_is_masqueraded(self, lab):
        assert call(lab.api, lab.outside, OUTSIDE) == Underlay.ipv4(1)
        assert call(lab.stranger, lab.outside, OUTSIDE) == Underlay.ipv4(2)

    def test_published_ports_lead_to_local_and_remote_containers(self, lab):
        for query in (query_tcp, query_udp):
            assert query(lab.outside, *PUBLISHED) == Reply("published", OUTSIDE)
            assert query(lab.stranger, *PUBLISHED).name == "published"
        for number in (1, 2):
            assert query_tcp(lab.outside, Underlay.ipv4(number), PUBLISHED_SERVICE[1]).name == "web"

    def test_names_resolve_on_the_local_and_the_remote_host(self, lab):
        for host, name, address in (0, "db", lab.db.address), (1, "to-db", lab.db_vips[0]):
            server = f"@{lab.hosts[host].address()}"
            output = lab.api.run("dig", "+time=20", server, f"{name}.mesh.internal").stdout
            assert parse_dig(output).answers == [address]

    def test_policy_admits_only_the_allowed_client(self, lab):
        clients = (lab.web, lab.stranger, lab.hosts[0].namespace)
        refused = [probe for client in clients for probe in list_probes(client, lab.db, 5432)]
        with Prober() as prober:
            allowed = list_probes(lab.api, lab.db, 5432) + list_probes(lab.db, lab.web, 5432)
            prober.check(allowed, refused + list_probes(lab.api, lab.db, 5433))

        def list_refused_ports():
            flows = lab.hosts[1].call_api("GET", "policy/refused")["flows"]
            return {each.get("port") for each in flows if each["packets"]}

        wait_until(lambda: list_refused_ports() >= {5432, 5433}, 30, "the refused flows")

    def test_port_guards_drop_forged_frames(self, lab):
        sender, target, victim = map(forged_frames.read_identity, (lab.web, lab.stranger, lab.api))
        forged = os.urandom(forged_frames.MARKER_BYTES)
        for box, identity in (lab.web, sender), (lab.api, victim):
            frames = forged_frames.build_flow_frames(identity, target, bytes(len(forged)))
            cache_frames(lab.hosts, box, lab.stranger, frames.values())
        with Capture(lab.stranger, INTERFACE) as capture, raw_socket(lab.web, INTERFACE) as wire:
            for frame in (
                *forged_frames.build_flow_frames(victim, target, forged).values(),
                *forged_frames.build_forged_frames(sender, target, forged, victim=victim).values(),
                *forged_frames.build_disguised_frames(sender, target, forged).values(),
            ):
                wire.send(frame)
            # A unicast and a broadcast follow the forged frames on both of their possible paths.
            for kind in ("unicast", "broadcast"):
                marker = os.urandom(len(forged))
                wire.send(forged_frames.build_honest_frames(sender, target, marker)[kind])
                wait_until(lambda m=marker: capture.has(m), TIMEOUT_S, f"the honest {kind}")
            assert not capture.has(forged)

    def test_services_keep_the_clients_address_and_obey_the_policy(self, lab):
        for query in (query_tcp, query_udp):
            for vip, source in zip(lab.db_vips, list_addresses(lab.api), strict=True):
                assert query(lab.api, vip) == Reply("db", source)
            for client in (lab.stranger, lab.api, lab.web, lab.hosts[1].namespace):
                assert [query(client, vip).name for vip in lab.web_vips] == ["web"] * 2
        with udp_socket(lab.web) as refused:
            refused.settimeout(1)
            refused.sendto(b"\n", (lab.db_vips[0], 80))
            with pytest.raises(TimeoutError):
                refused.recv(100)

    def test_fragmented_datagrams_pass_the_policy_and_a_vip(self, lab):
        targets = [(each, PORT) for each in list_addresses(lab.db)]
        for target in targets + [(vip, 80) for vip in lab.db_vips]:
            with udp_socket(lab.api, "::" if ":" in target[0] else "0.0.0.0") as udp:
                udp.settimeout(10)
                udp.sendto(bytes(4000), target)
                assert Reply.parse(udp.recv(100)).name == "db", target

    @pytest.mark.parametrize("group", ["239.1.2.3", "ff15::1234"])
    def test_multicast_reaches_subscribers_once(self, lab, group):
        with (
            multicast.subscribe(lab.stranger, INTERFACE, group) as remote,
            multicast.subscribe(lab.web, INTERFACE, group) as local,
            multicast.open_sender(lab.api, INTERFACE, group) as sender,
        ):
            table = partial(multicast.read_table, lab.hosts[0])
            wait_until(lambda: "host-2" in table().get(group, ()), TIMEOUT_S, "the membership")
            multicast.wait_for_delivery(sender, remote, local)
            multicast.check_stream(sender, remote, local, count=20, burst_size=20)

    def test_view_shows_the_flows(self, lab):
        expected = {("api", "db", "tcp", PORT), ("stranger", "web", "tcp", PORT)}
        targets = (lab.api, lab.db.address, PORT), (lab.stranger, lab.web_vips[0], 80)
        with run_view(lab.hosts[0].api) as view, Conversations(targets):
            view.wait_for(lambda state: expected <= state.flows().keys(), "both flows", 60)

    @pytest.mark.parametrize("number", [1, pytest.param(0, marks=deep_only)])
    def test_takeover_loses_no_connection(self, lab, talks, number):
        take_over(lab.hosts[number])

    @pytest.mark.parametrize(
        ("number", "how"), [(0, signal.SIGTERM), pytest.param(1, signal.SIGKILL, marks=deep_only)]
    )
    def test_restart_loses_no_connection(self, lab, talks, number, how):
        lab.hosts[number].stop(how)
        lab.hosts[number].start()

    def test_policy_is_still_enforced(self, lab):
        self.test_policy_admits_only_the_allowed_client(lab)
