"""Tests for selecting the addresses to advertise. The netns tests cover adding and removing."""

import ipaddress

from meshnet.linux.addresses import HostAddress, most_useful

LIMIT = 4


def build_address(interface: str, text: str) -> HostAddress:
    address = ipaddress.ip_interface(text)
    return HostAddress(interface, address.ip, address.network.prefixlen, False)


DOCKER = [build_address(f"br-{number}", f"172.{number}.0.1/16") for number in range(17, 30)]
INNER = {entry.interface for entry in DOCKER}


def test_container_bridges_rank_last() -> None:
    found = [
        *DOCKER,
        build_address("eth0", "2001:db8::a/64"),
        build_address("eth0", "192.168.1.2/24"),
    ]
    assert most_useful(found, LIMIT, inner=INNER) == [
        *("2001:db8::a", "192.168.1.2", "172.17.0.1", "172.18.0.1")
    ]


def test_each_device_contributes_before_any_contributes_twice() -> None:
    found = [build_address("eth0", f"2001:db8::{number}/64") for number in range(1, 9)]
    found += [build_address("eth1", "10.0.0.1/24"), build_address("eth0", "203.0.113.5/24")]
    selected = most_useful(found, LIMIT)
    assert set(selected) == {"2001:db8::1", "2001:db8::2", "10.0.0.1", "203.0.113.5"}


def test_uplink_ranks_first_and_global_before_private() -> None:
    found = [
        build_address("eth0", "10.0.0.1/24"),
        build_address("eth1", "198.51.100.1/24"),
        build_address("eth2", "10.2.0.1/24"),
    ]
    assert most_useful(found, LIMIT, ways_out={"eth2"}) == ["10.2.0.1", "198.51.100.1", "10.0.0.1"]


def test_address_on_a_peer_subnet_is_kept_without_reordering() -> None:
    peer = ipaddress.ip_address("172.29.0.7")
    assert "172.29.0.1" not in most_useful(DOCKER, LIMIT, inner=INNER)
    assert most_useful(DOCKER, LIMIT, inner=INNER, peers=[peer])[-1] == "172.29.0.1"
    few = DOCKER[-3:]
    assert most_useful(few, LIMIT, peers=[peer]) == most_useful(few, LIMIT)
