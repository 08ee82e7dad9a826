"""Sends UDP datagrams to an address until it is killed, each of them a new flow.

python flood.py ADDRESS
"""

import contextlib
import socket
import sys

if __name__ == "__main__":
    for source_port in range(20_000, 30_000):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.bind(("", source_port))
            for port in range(1024, 65536):
                with contextlib.suppress(OSError):
                    sender.sendto(b"", (sys.argv[1], port))
