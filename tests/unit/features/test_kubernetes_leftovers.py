"""The advice about Flannel's leftovers, on a host whose kernel state is faked."""

from ipaddress import ip_network
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshnet.errors import TapError
from meshnet.features.kubernetes import leftovers
from meshnet.linux.firewall import iptables, nftables
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.routing.local_networks import LocalNetwork
from meshnet.linux.routing.routes import Route
from support.tree import ROOT

CHAINS = (("nat", "FLANNEL-POSTRTG"), ("filter", "FLANNEL-FWD"))


@pytest.fixture
def host(monkeypatch):
    """``chains`` and ``legacy`` map a family, a table and a chain to its number of rules."""
    host = SimpleNamespace(devices=[], tables=[], chains={}, legacy={}, programs=[])

    def run_legacy(backend, arguments):
        host.programs.append(arguments)
        _, table, _, chain = arguments.split()
        if (count := host.legacy.get((backend.version, table, chain))) is None:
            raise TapError("No chain/target/match by that name")
        return f"-N {chain}\n" + f"-A {chain} -j RETURN\n" * count

    monkeypatch.setattr(leftovers.socket, "if_nameindex", lambda: [*enumerate(host.devices, 1)])
    monkeypatch.setattr(leftovers, "host_addresses", list)
    monkeypatch.setattr(leftovers, "list_host_routes", lambda _: [])
    monkeypatch.setattr(nftables, "list_tables", lambda: host.tables)
    monkeypatch.setattr(
        nftables, "read_rules", lambda table, chain: [b""] * host.chains.get((*table, chain), 0)
    )
    monkeypatch.setattr(iptables, "is_legacy_in_use", lambda _: bool(host.legacy))
    monkeypatch.setattr(iptables.Backend, "run", run_legacy)
    return host


def list_commands(*configurations):
    found = leftovers.find_leftovers("meshbr0", [*map(Path, configurations)])
    return [command for each in found for command in each.build_trouble().command.split(" && ")]


def test_the_rules_go_first_and_the_configuration_last_so_that_no_pod_starts_early(host):
    host.devices = ["flannel.1", "flannel-v6.1"]
    host.chains = {(family, *chain): 2 for family in ("ip", "ip6") for chain in CHAINS}
    assert list_commands("10-flannel.conflist") == [
        "iptables-nft -F FLANNEL-FWD",
        "iptables-nft -t nat -F FLANNEL-POSTRTG",
        "ip6tables-nft -F FLANNEL-FWD",
        "ip6tables-nft -t nat -F FLANNEL-POSTRTG",
        "ip link delete flannel.1",
        "ip link delete flannel-v6.1",
        "rm -f 10-flannel.conflist",
    ]


def test_rules_are_reported_after_the_devices_have_gone_and_until_they_are_flushed(host):
    host.tables = [TableId("ip", "nat"), TableId("ip", "flannel-ipv4")]
    host.chains = {("ip", *CHAINS[0]): 6}
    assert list_commands() == [
        "iptables-nft -t nat -F FLANNEL-POSTRTG",
        "nft delete table ip flannel-ipv4",
    ]
    host.tables, host.chains = host.tables[:1], {}
    assert list_commands() == []


def test_iptables_legacy_is_run_only_on_a_host_with_other_leftovers(host):
    host.legacy = {(4, *chain): 2 for chain in CHAINS}
    assert (list_commands(), host.programs) == ([], [])
    host.devices = ["flannel.1"]
    assert list_commands() == [
        "iptables-legacy -F FLANNEL-FWD",
        "iptables-legacy -t nat -F FLANNEL-POSTRTG",
        "ip link delete flannel.1",
    ]
    # Listing the table nat would load it, so it is listed only for the family that Flannel uses.
    assert sum("nat" in arguments for arguments in host.programs) == 1


def test_devices_are_reported_on_a_kernel_without_nftables(host, monkeypatch):
    def fail(*_):
        raise OSError("Protocol not supported")

    monkeypatch.setattr(nftables, "list_tables", fail)
    monkeypatch.setattr(nftables, "read_rules", fail)
    host.devices = ["flannel.1"]
    assert list_commands() == ["ip link delete flannel.1"]


def test_the_advice_names_a_guide_that_exists(host):
    host.devices = ["flannel.1"]
    [found] = leftovers.find_leftovers("meshbr0")
    path = "docs/guides/flannel-migration.md"
    assert path in found.build_trouble().advice
    assert (ROOT / path).exists()


def test_until_the_overlay_has_an_address_flannel_is_no_reason_to_change_the_range(
    host, monkeypatch
):
    lan, bridged, routed = map(ip_network, ("192.0.2.0/24", "10.244.0.0/24", "10.244.1.0/24"))
    addresses = [SimpleNamespace(interface="cni0", network=bridged, is_usable=True)]
    host.devices = ["eth0", "cni0"]  # The backend host-gw has no device of its own.
    monkeypatch.setattr(leftovers, "host_addresses", lambda: addresses)
    route = Route(routed, devices=(1,), protocol=3)
    monkeypatch.setattr(leftovers, "list_host_routes", lambda _: [route])
    networks = [*map(LocalNetwork, (lan, bridged, routed), ("eth0", "cni0", "eth0"))]
    assert leftovers.exclude_leftovers(networks, "meshbr0") == [lan]

    # An Event would keep the incomplete command, so the trouble waits for the address too.
    host.chains = {("ip", *CHAINS[0]): 6}
    [early] = (each.build_trouble() for each in leftovers.find_leftovers("meshbr0"))
    pod_range = ip_network("10.244.0.0/16")
    addresses.append(SimpleNamespace(interface="meshbr0", network=pod_range, is_usable=True))
    [complete] = (each.build_trouble() for each in leftovers.find_leftovers("meshbr0"))
    assert early.lasts_s > complete.lasts_s == 0
    assert "ip link delete cni0" in complete.command
