"""Probes the kernel for Open vSwitch without meshnet's code, whose failure must skip nothing."""

import socket
import struct

# linux/netlink.h and linux/genetlink.h
_NETLINK_GENERIC = 16
_NLM_F_REQUEST = 1
_GENL_ID_CTRL = 16
_CTRL_CMD_GETFAMILY = 3
_CTRL_ATTR_FAMILY_NAME = 2
_FAMILY = b"ovs_datapath"


def has_datapath() -> bool:
    """Return True if the kernel has the generic netlink family of the Open vSwitch datapath."""
    attribute = struct.pack("=HH16s", 4 + len(_FAMILY) + 1, _CTRL_ATTR_FAMILY_NAME, _FAMILY)
    body = struct.pack("=BB2x", _CTRL_CMD_GETFAMILY, 1) + attribute
    header = struct.pack("=IHH8x", 16 + len(body), _GENL_ID_CTRL, _NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_GENERIC) as netlink:
        netlink.send(header + body)
        return struct.unpack_from("=4xH", netlink.recv(2**16)) == (_GENL_ID_CTRL,)
