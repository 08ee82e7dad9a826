"""The checksums in the filter table, which tell a later run from which policies it was built.

One covers the native policies, and another the NetworkPolicies. Release 0.5 leaves neither.
"""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Iterable, Mapping

from meshnet.features.policy.native.records import GUARDS_KEY
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.tables import POLICY, build_table_id

SET = "checksums"


def hash_policy(name: str, text: str) -> int:
    return zlib.crc32(ascii((name, text)).encode())


def pack_checksum(hashes: Iterable[int]) -> bytes:
    """Return the set element for the policies with these hashes, in any order."""
    return (sum(hashes) % 2**32).to_bytes(4)


def build_native_checksum(records: Mapping[str, bytes]) -> bytes:
    """Return the checksum of the channel's policies, as the engine computes it from its facts."""
    names = records.keys() - {GUARDS_KEY}
    return pack_checksum(hash_policy(name, records[name].decode("latin-1")) for name in names)


def read_checksums(interface: str) -> frozenset[bytes]:
    """Return the checksums in the kernel, if there are any."""
    with contextlib.suppress(OSError):
        return frozenset(nftables.read_elements(build_table_id("inet", POLICY, interface), SET))
    return frozenset()
