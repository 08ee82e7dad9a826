"""The drivers that need ESP or Open vSwitch keep plaintext on the trusted device."""

import pytest

from netns.attaching import Site
from netns.cabled_pair import TIMEOUT_S, CabledPair, check_killed_nodes
from netns.tools import wait_until


@pytest.mark.parametrize("driver", ["odp", "vxlan"])
def test_diverted_tunnel_switches_to_esp(tmp_path, driver):
    with Site(tmp_path) as site, CabledPair(site) as pair, pair.capture_provider() as provider:
        pair.start(driver)
        pair.divert()
        pair.wait_for_encryption()

        def is_offloaded():
            return [row["path"] for row in pair.one.report()["connections"]] == ["fastpath"]

        wait_until(is_offloaded, TIMEOUT_S, "the encrypted tunnel")
        pair.wait_for_delivery()
        assert not provider.has(pair.marker)


def test_datapath_of_a_killed_node_sends_no_plaintext_by_another_device(tmp_path):
    with Site(tmp_path) as site:
        check_killed_nodes(site, "odp")
