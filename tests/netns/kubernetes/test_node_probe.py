"""The probe with which the Kubernetes add-on finds the Nodes whose meshnet node listens."""

import asyncio
import contextlib
import select

import pytest

from meshnet.cli.lab.hosts import Underlay
from meshnet.features.kubernetes.membership import dialler
from netns.fixtures.tools import PORT, drop_underlay_traffic, in_namespace, tcp_listener

# The kernel delays the last ACK for at most 200 ms, which a stalled prober can exceed.
ATTEMPTS = 5


@pytest.mark.parametrize("address", [Underlay.ipv4(2), Underlay.ipv6(2)])
def test_probe_finds_only_a_reachable_listener_and_leaves_it_no_connection(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with contextlib.closing(Underlay(2)) as underlay:
        prober, target = underlay.hosts

        def probe() -> bool:
            return in_namespace(prober, lambda: asyncio.run(dialler.is_listening(address, PORT)))

        def leaves_connection() -> bool:
            with tcp_listener(target, address, PORT) as listener:
                assert probe()
                return bool(select.select([listener], [], [], 0.3)[0])

        monkeypatch.setattr(dialler, "PROBE_TIMEOUT_S", 30.0)
        assert not probe()
        assert not all(leaves_connection() for _ in range(ATTEMPTS))

        monkeypatch.setattr(dialler, "PROBE_TIMEOUT_S", 0.2)
        drop_underlay_traffic(target)
        with tcp_listener(target, address, PORT):
            assert not probe()
