"""Tests for the MAC addresses of a node's bridge ports."""

from meshnet.linux.links import generate_port_mac


def test_node_ports_do_not_change_the_bridge_mac() -> None:
    """A bridge without a configured MAC address uses the lowest of its ports'."""
    tap, tunnel = generate_port_mac(is_tap=True), generate_port_mac()
    for container_mac in ("ce:57:85:85:75:6c", "fe:54:00:12:34:56", "fe:f2:36:c4:fb:cf"):
        assert bytes.fromhex(container_mac.replace(":", "")) < tap < tunnel
    assert not tunnel[0] & 1
