"""Sends UDP datagrams to an address until it is killed, in ever new flows: `flood.py ADDRESS`.

Most flows have one datagram. Some have enough to compete for an entry in the flow cache.
"""

import contextlib
import socket
import sys

_LONG_FLOW_ONE_IN, _LONG_FLOW_PACKETS = 256, 128
PACKETS_PER_FLOW = 1 + (_LONG_FLOW_PACKETS - 1) / _LONG_FLOW_ONE_IN
# The cache ignores a datagram with less.
_PAYLOAD = bytes(8)

if __name__ == "__main__":
    for source_port in range(20_000, 30_000):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.bind(("", source_port))
            for port in range(1024, 65536):
                with contextlib.suppress(OSError):
                    for _ in range(1 if port % _LONG_FLOW_ONE_IN else _LONG_FLOW_PACKETS):
                        sender.sendto(_PAYLOAD, (sys.argv[1], port))
