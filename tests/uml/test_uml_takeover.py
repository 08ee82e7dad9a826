"""``--take-over`` under traffic with the guest kernel's Open vSwitch datapath and ESP."""

import os
import re
from pathlib import Path

from meshnet.cli.lab.hosts import Underlay
from meshnet.cli.lab.mesh import LabHost, LabMesh
from netns.fixtures.takeover import TakeoverContract
from netns.fixtures.tools import MARKER_BYTES, Capture, marker_stream
from support.matrix import deep_only


def list_outbound_spis(host: LabHost) -> list[str]:
    """A tunnel follows its session, which may use either IP version."""
    listed = "".join(
        host.namespace.run("ip", "xfrm", "state", "list", "src", source).stdout
        for source in (host.underlay_ipv4, Underlay.ipv6(host.number))
    )
    return re.findall(r"spi (\w+)", listed)


class OneCoreContract(TakeoverContract):
    """The contract in a guest, where a starting successor shares one core with both nodes."""


class TestEsp(OneCoreContract):
    """`auto` selects odp here, and a successor must keep it, because vxlan lacks its nftables."""

    settings = {"fastpath": "auto", "sealed": True}  # noqa: RUF012  (a ClassVar of the base)

    def test_hosts_in_quick_succession_lose_no_datagram(self, fast: LabMesh) -> None:
        """They also send no plaintext, and replace their keys."""
        one, two = fast.hosts
        marker, before = os.urandom(MARKER_BYTES), list(map(list_outbound_spis, fast.hosts))
        with Capture(fast.underlay.hub) as wires, marker_stream(one, two, marker):
            super().test_hosts_in_quick_succession_lose_no_datagram(fast)
            assert not wires.has(marker)
        for host, [old] in zip(fast.hosts, before, strict=True):
            [new] = list_outbound_spis(host)
            assert new != old


# The netns tier runs the other drivers without ESP.
@deep_only
class TestVxlanInEsp(TestEsp):
    """The default of an encrypted mesh."""

    settings = {  # noqa: RUF012  (a ClassVar of the base)
        "fastpath": "vxlan",
        "sealed": True,
        "options": ("--feature", str(Path(__file__).with_name("no_ingress_filter.py"))),
    }


@deep_only
class TestOpenVSwitchInEsp(OneCoreContract):
    settings = {"fastpath": "ovs", "sealed": True}  # noqa: RUF012  (a ClassVar of the base)
