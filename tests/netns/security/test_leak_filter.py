"""The leak filter's rules and their removal. The `vm` tier tests them on a kernel with ESP."""

import struct
from functools import partial

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.ids import Endpoint, PeerName
from meshnet.linux.fastpath.leak_filter import LeakFilter
from meshnet.node.host.cleanup import remove_host_state
from meshnet.ovs.stale_tunnels import remove_tunnels
from netns.fixtures.fast_path import VNI, VXLAN_PORT
from netns.fixtures.tools import in_namespace, udp_socket

PEER = PeerName(bytes(16))
HEADER = struct.pack(">II", 1 << 27, VNI << 8)


def load_filter(host, address):
    options = {"vni": VNI, "port": VXLAN_PORT, "encrypted": [Endpoint(address, VXLAN_PORT)]}
    assert not in_namespace(host, partial(LeakFilter, PEER, **options)).error


@pytest.mark.parametrize("get_address", [Underlay.ipv4, Underlay.ipv6])
def test_only_an_encrypted_tunnels_packets_are_dropped_despite_source_nat(get_address):
    with Underlay(3) as underlay, udp_socket(underlay.hosts[0], get_address(1)) as sender:
        load_filter(underlay.hosts[0], get_address(2))
        chain = "type nat hook postrouting priority srcnat; meta l4proto udp masquerade to :40000"
        underlay.hosts[0].nft(f"table inet own {{ chain c {{ {chain}; }}; }}\n")
        with pytest.raises(PermissionError):
            sender.sendto(HEADER, (get_address(2), VXLAN_PORT))
        others = (3, VXLAN_PORT, HEADER), (2, VXLAN_PORT + 1, HEADER), (2, VXLAN_PORT, bytes(8))
        for number, port, payload in others:
            with udp_socket(underlay.hosts[number - 1], get_address(number), port) as receiver:
                receiver.settimeout(30)
                sender.sendto(payload, (get_address(number), port))
                assert receiver.recv(64) == payload


@pytest.mark.parametrize("clean_up", [remove_tunnels, remove_host_state], ids=["start", "reset"])
def test_a_killed_nodes_filter_is_removed_even_without_its_devices(clean_up, monkeypatch, tmp_path):
    monkeypatch.setenv("OVS_RUNDIR", str(tmp_path))
    with Underlay(1) as underlay:
        [host] = underlay.hosts
        load_filter(host, Underlay.ipv4(2))
        in_namespace(host, partial(clean_up, PEER))
        assert host.run("nft", "list", "tables").stdout == ""
