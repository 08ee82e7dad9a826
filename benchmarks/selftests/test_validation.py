"""The comparisons reject a network that is not what its label claims. The tests need root."""

import pytest

from netns.fixtures.tools import find_skip_reason, wait_until
from overlays.meshnet_networks import MeshnetContainers
from overlays.testbed import REMOTE, Testbed, Traffic
from support.matrix import deep_only
from support.tree import ROOT
from tunnels.meshnet_node import MeshnetNode
from tunnels.site import Condition, Site
from tunnels.tunnel import InvalidMeasurementError

pytestmark = [pytest.mark.long, pytest.mark.netns]


@pytest.fixture(autouse=True)
def _require_namespaces() -> None:
    if reason := find_skip_reason():
        pytest.skip(f"not on this machine: {reason}")


@pytest.mark.parametrize(
    ("tunnel", "reason"),
    [
        (MeshnetNode(options={"--trusted-subnets": "192.0.2.0/24"}), "not (sealed|encrypted)"),
        (MeshnetNode(cipher="ROT13"), "ROT13"),
    ],
    ids=["unencrypted", "wrong cipher"],
)
def test_mislabelled_measurement_is_rejected(tunnel: MeshnetNode, reason: str) -> None:
    with Site(Condition()) as site:
        tunnel.start(site)
        with pytest.raises(InvalidMeasurementError, match=reason):
            tunnel.get_cipher(site)


@deep_only
def test_containers_without_a_policy_are_rejected() -> None:
    network = MeshnetContainers("meshnet", ROOT, {})

    def is_rejected() -> bool:
        with pytest.raises(InvalidMeasurementError) as raised:
            network.validate(testbed, Traffic(REMOTE, True), counters)
        return "policy" in str(raised.value)

    with Testbed() as testbed:
        network.deploy(testbed)
        counters = dict.fromkeys(network.read_counters(testbed), 0) | {"client": 100}
        assert not is_rejected()  # The client's packets have taken no known path.
        network.run_command(testbed.hosts[0], "policy", "rm", *testbed.containers)
        wait_until(is_rejected, 15, "the rejection")
