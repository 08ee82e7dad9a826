"""The balancer's table translates every packet while its backends change."""

import contextlib
import itertools
import sys

import pytest

from meshnet.cli.lab.hosts import Namespace, terminate
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.writer import ModelWriter
from meshnet.linux.firewall.nftables import TableId
from netns.fixtures.tools import in_namespace, wait_until
from support.balancing import Bench, get_vip

# The chain runs between the balancer's NAT and its refusals. Conntrack never confirms a dropped
# packet, so each one starts a new connection.
COUNTERS = f"""table ip judge {{
  counter translated {{ }}
  counter missed {{ }}
  chain output {{
    type filter hook output priority -100;
    ip daddr {get_vip(0)} counter name missed drop
    udp dport 8080 counter name translated drop
  }}
}}
"""
FLOOD = f"""
import socket
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for _ in range(50_000_000):
    try:
        udp.sendto(b"", ("{get_vip(0)}", 80))
    except OSError:
        pass
"""
MIN_CHANGES, MIN_PACKETS = 2000, 100_000


@pytest.fixture
def host():
    with contextlib.closing(Namespace()) as namespace:
        namespace.ip("link set lo up", "addr add 10.32.0.1/32 dev lo")
        namespace.ip("route add 10.32.0.0/12 dev lo")
        yield namespace


def test_marking_chain_is_hooked_with_the_first_remote_backend_and_restored(host):
    bench = Bench(interface="lo")
    bench.put_service(0)

    def is_hooked(writer):
        writer.write()
        assert not writer.errors
        return "hook postrouting priority srcnat - 5" in host.run("nft", "list ruleset").stdout

    def check():
        with contextlib.closing(ModelWriter([bench.compiler.table])) as writer:
            assert not is_hooked(writer)
            bench.compiler.keep_marking(bytes((10, 32, 0, 9)), 0.0)
            assert is_hooked(writer)
            assert not writer.verify()
            assert writer.replacements.total() == 1
            host.nft("flush ruleset\n")
            assert writer.check()
            assert is_hooked(writer)

    in_namespace(host, check)


def test_no_packet_misses_a_backend_while_the_backends_change(host):
    bench = Bench(interface="lo")
    bench.put_service(0)
    bench.put_backend(9)

    def count():
        return nftables.read_counters(TableId("ip", "judge"))

    def change_under_flood(writer):
        wait_until(lambda: count()["translated"], 30, "the flood")
        for step in itertools.count():
            # These sort before the permanent backend, so that every slot's element is replaced.
            for number in range(1, 5):
                bench.put_backend(number, "draining" if step % 2 else "ready")
            writer.write()
            assert not writer.check()
            if step >= MIN_CHANGES and count()["translated"] >= MIN_PACKETS:
                break
        return count()

    def run():
        with contextlib.closing(ModelWriter([bench.compiler.table])) as writer:
            nftables.load(COUNTERS)
            writer.write()
            assert not writer.errors
            flood = host.start(sys.executable, "-c", FLOOD)
            try:
                return change_under_flood(writer)
            finally:
                terminate([flood])

    assert in_namespace(host, run)["missed"] == 0


def test_nft_loads_its_own_listing_of_the_table(host):
    bench = Bench(interface="lo")
    bench.put_service(0)
    bench.put_backend(1, host=0)
    in_namespace(host, lambda: nftables.load(bench.compiler.table.format_table()))
    listing = host.run("nft", "list", "ruleset").stdout
    in_namespace(host, lambda: nftables.load(f"flush ruleset\n{listing}"))
    loaded = in_namespace(
        host, lambda: nftables.read_elements(bench.compiler.table.id, "backends6")
    )
    assert loaded == bench.compiler.table.list_elements("backends6")
