"""Reads the listening sockets of a network namespace from procfs (proc_net(5))."""

from __future__ import annotations

import struct
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address
from itertools import islice, takewhile
from pathlib import Path

from meshnet.features.view.facts import Listener
from meshnet.ids import Address

# include/net/tcp_states.h. An unconnected UDP socket is in the state TCP_CLOSE.
_STATES = {"tcp": "0A", "udp": "07"}
# Limits the work that a container can cause by opening sockets.
_MAX_SOCKETS = 4096


def read_listeners(process: str, addresses: Collection[Address]) -> tuple[Listener, ...]:
    """Return the listeners in the namespace of a process, which must have one of ``addresses``.

    A runtime's pid may be that of another PID namespace, hence that condition. Raises OSError.
    """
    net = Path("/proc", process, "net")
    if addresses and not any(_has_address(net, each) for each in addresses):
        raise OSError("its process is not visible to the node")
    found = []
    for name in ("tcp", "udp", "tcp6", "udp6"):
        if name.endswith("6") and not (net / name).exists():  # The kernel lacks IPv6.
            continue
        with (net / name).open() as table:
            rows = (line.split() for line in islice(table, 1, None))
            if name.startswith("tcp"):  # The kernel lists the listeners before the connections.
                rows = (row for row in takewhile(lambda row: row[3] == _STATES["tcp"], rows))
            read = list(islice(rows, _MAX_SOCKETS))
        if len(read) == _MAX_SOCKETS:
            raise OSError("it has too many sockets")
        found += [_parse_local(name[:3], row[1]) for row in read if row[3] == _STATES[name[:3]]]
    return tuple(dict.fromkeys(found))


def _has_address(net: Path, address: Address) -> bool:
    with suppress(FileNotFoundError):
        if address.version == 4:
            return f"|-- {address}\n" in (net / "fib_trie").read_text()
        return address.packed.hex() in (net / "if_inet6").read_text(errors="replace")
    return False


def _parse_local(protocol: str, text: str) -> Listener:
    """Parse ``ADDRESS:PORT``, whose address consists of 32-bit words in the host's byte order."""
    words, _, port = text.partition(":")
    packed = (struct.pack("=I", int(words[at : at + 8], 16)) for at in range(0, len(words), 8))
    return Listener(protocol, str(ip_address(b"".join(packed))), int(port, 16))
