"""ESP over IPv6 sends only on a kernel that is known to lack the offload."""

import gzip
import os

import pytest

from meshnet.ids import PeerName
from meshnet.linux.fastpath import ipsec
from meshnet.ports import EspKey, Seal

RELEASE = os.uname().release
PROC, BOOT = "proc/config.gz", f"boot/config-{RELEASE}"
BUILTIN = f"lib/modules/{RELEASE}/modules.builtin"
ESP_MODULE, OFFLOAD_MODULE = "sys/module/esp6/initstate", "sys/module/esp6_offload/initstate"
CONFIG = b"CONFIG_INET6_ESP=y\nCONFIG_INET6_ESP_OFFLOAD=%b\n"
ESP_OBJECT, OFFLOAD_OBJECT = b"kernel/net/ipv6/esp6.ko\n", b"kernel/net/ipv6/esp6_offload.ko\n"
INBOUND, OUTBOUND = EspKey(256, b"i" * 36), EspKey(257, b"o" * 36)


@pytest.mark.parametrize(
    ("files", "is_safe"),
    [
        ({}, False),
        ({ESP_MODULE: b"live\n"}, True),
        ({ESP_MODULE: b"live\n", OFFLOAD_MODULE: b"live\n"}, False),
        ({"sys/module/esp6/uevent": b""}, False),
        ({PROC: gzip.compress(CONFIG % b"m")}, True),
        ({PROC: gzip.compress(CONFIG % b"y"), BOOT: CONFIG % b"m"}, False),
        ({BOOT: b"CONFIG_INET6_ESP=y\n# CONFIG_INET6_ESP_OFFLOAD is not set\n"}, True),
        ({BOOT: CONFIG % b"y"}, False),
        ({BOOT: CONFIG % b"m", OFFLOAD_MODULE: b"live\n"}, False),
        ({BOOT: b""}, False),
        ({f"{BOOT}-other": CONFIG % b"m"}, False),
        ({BUILTIN: ESP_OBJECT}, True),
        ({BUILTIN: ESP_OBJECT + OFFLOAD_OBJECT}, False),
    ],
)
def test_outbound_key_needs_evidence_that_the_offload_is_absent(
    files, is_safe, tmp_path, monkeypatch
):
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
    requests = []
    monkeypatch.setattr(ipsec, "_ROOT", tmp_path)
    monkeypatch.setattr(ipsec, "_send_batch", requests.extend)
    manager = ipsec.Ipsec(PeerName(bytes(16)), 6784)

    def installs_outbound_key(host, source):
        requests.clear()
        manager.seal(host, Seal(INBOUND, OUTBOUND, 6784), source)
        return any(OUTBOUND.secret in body for _, _, body in requests)

    assert installs_outbound_key("2001:db8::2", "2001:db8::1") == is_safe
    assert installs_outbound_key("192.0.2.2", "192.0.2.1")
    assert bool(manager.ipv6_risk) != is_safe
