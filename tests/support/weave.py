"""A stand-in for Weave Net: its devices, with a plain bridge and VXLAN as the data path."""

import re

from support.pages import page

GUIDE = page("guides/weave-migration.md")
RANGE = "10.32.0.0/12"

START = """if ! ip link show weave >/dev/null 2>&1; then
  ip link add weave mtu 1376 up type bridge
  ip link add vethwe-bridge mtu 1376 master weave up type veth peer vethwe-datapath mtu 1376
  # Otherwise the bridge's MAC address would change with its ports.
  ip link set weave address $(ip -brief link show vethwe-datapath | awk '{ print $3 }')
fi
ip link delete vxlan-6784 2>/dev/null || true
ip link add vxlan-6784 mtu 1376 master weave up type vxlan id 1 dstport 6784 nolearning
for peer in $PEERS; do bridge fdb append 00:00:00:00:00:00 dev vxlan-6784 dst $peer; done
"""
"""The shell commands that connect a host to the underlay addresses in $PEERS."""
STOP = "ip link set vxlan-6784 nomaster\n"
"""Like Weave Net's router, the stand-in leaves its devices when it stops."""


def list_blocks(heading: str, language: str = "sh") -> list[str]:
    """Return the code blocks under a third-level heading of the migration guide."""
    text = re.search(rf"^### {heading}\n(.*?)^##", GUIDE, re.S | re.M)[1]
    return re.findall(rf"```{language}\n(.*?)```", text, re.S)
