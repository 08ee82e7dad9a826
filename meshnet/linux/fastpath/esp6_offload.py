"""Finds out whether ESP over IPv6 could use the kernel's offload, which repeats AES-GCM nonces.

With the offload, the last segment of a super-frame and a following single packet get the same
nonce: esp6_xmit in net/ipv6/esp6_offload.c increments the sequence number before it derives the IV.
An SA uses the offload only if the kernel had it when the SA was added.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

_ROOT = Path("/")
# The systemd unit hides /lib/modules, and a container may have none of these files.
_BUILD_RECORDS = "proc/config.gz", "boot/config-{}", "lib/modules/{}/modules.builtin"
_BUILT_IN_ESP = {b"CONFIG_INET6_ESP=y", b"kernel/net/ipv6/esp6.ko"}
_BUILT_IN_OFFLOAD = {b"CONFIG_INET6_ESP_OFFLOAD=y", b"kernel/net/ipv6/esp6_offload.ko"}


def find_offload_risk() -> str:
    """Return why a new outbound SA for IPv6 may repeat nonces, or "" if it cannot.

    Add an inbound SA first, so that the kernel has loaded the module esp6.
    """
    if (_ROOT / "sys/module/esp6_offload").exists():
        return "the module esp6_offload is loaded, and repeats nonces; unload it"
    # Only a loadable module has this file. Kconfig does not build in what depends on a module.
    if (_ROOT / "sys/module/esp6/initstate").exists():
        return ""
    release = os.uname().release
    for name in _BUILD_RECORDS:
        lines = _read_lines(_ROOT / name.format(release))
        if lines & _BUILT_IN_OFFLOAD:
            return "esp6_offload is built in, and repeats nonces; use IPv4, or another kernel"
        if lines & _BUILT_IN_ESP:
            return ""
    return f"esp6_offload, which repeats nonces, may be built in; provide /boot/config-{release}"


def _read_lines(path: Path) -> set[bytes]:
    import gzip

    with contextlib.suppress(OSError):
        data = path.read_bytes()
        return set((gzip.decompress(data) if path.suffix == ".gz" else data).splitlines())
    return set()
