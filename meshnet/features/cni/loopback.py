"""A ``loopback`` CNI plugin for hosts that lack the standard one, which containerd requires."""

from __future__ import annotations

from pathlib import Path

from meshnet.features.cni import protocol as cni
from meshnet.features.cni.plugin import serve
from meshnet.linux.links import set_link
from meshnet.linux.netns import NetworkNamespace

# Linux's LOOPBACK_IFINDEX, which holds in every network namespace.
_INDEX = 1


def main() -> None:
    """Run one CNI command, and write its result or error as JSON to standard output."""
    serve(_dispatch)


def _dispatch(call: cni.Invocation) -> object:
    """Bring the loopback interface up for ADD. The other commands have nothing to do."""
    if call.command != "ADD":
        return None
    try:
        with NetworkNamespace(Path(call.namespace)) as namespace, namespace.entered():
            set_link(_INDEX, up=True)
    except OSError as error:
        text = f"cannot bring up lo in {call.namespace}: {error.strerror}"
        raise cni.CniError(cni.IO_FAILURE, text) from None
    address = {"address": "127.0.0.1/8", "interface": 0}
    return cni.get_field(call.config, "prevResult", dict) or {
        "cniVersion": call.version,
        "interfaces": [{"name": "lo", "mac": "00:00:00:00:00:00", "sandbox": call.namespace}],
        "ips": [address | ({"version": "4"} if call.version < "1" else {})],
    }
