"""Open vSwitch's datapath keeps plaintext on the trusted device, and uses ESP on others."""

from netns.fixtures.attaching import Site
from netns.fixtures.cabled_pair import TIMEOUT_S, CabledPair, check_killed_nodes
from netns.fixtures.tools import wait_until
from support.matrix import deep_only

pytestmark = deep_only


def test_diverted_tunnel_switches_to_esp(kernel, tmp_path):
    with Site(tmp_path) as site, CabledPair(site) as pair, pair.capture_provider() as provider:
        pair.start("odp")
        pair.divert()
        pair.wait_for_encryption()

        def is_offloaded():
            return [row["path"] for row in pair.one.report()["connections"]] == ["fastpath"]

        wait_until(is_offloaded, TIMEOUT_S, "the encrypted tunnel")
        pair.wait_for_delivery()
        assert not provider.has(pair.marker)


def test_datapath_of_a_killed_node_sends_no_plaintext_by_another_device(kernel, tmp_path):
    with Site(tmp_path) as site:
        check_killed_nodes(site, "odp")
