"""The prober, on which the policy tests rely, tells allowed connections from refused ones."""

import pytest

from netns.fixtures.policies import attach_labelled, start_hosts
from netns.fixtures.probes import Prober, list_probes

pytestmark = pytest.mark.usefixtures("podman_socket")

PROTOCOLS = ("tcp", "udp", "sctp")
RULES = """table inet test {
  chain input {
    type filter hook input priority 0
    ct state invalid drop
    meta l4proto { tcp, udp, sctp } th dport 81 drop
  }
}"""


def test_the_prober_detects_both_a_leak_and_a_missing_connection(site):
    one, two = start_hosts(site)
    client, server = attach_labelled(one, site.box()), attach_labelled(two, site.box())
    server.nft(RULES)
    allowed, refused = (list_probes(client, server, port, PROTOCOLS) for port in (80, 81))
    assert len(allowed) == 6
    with Prober() as prober:
        prober.check(allowed, refused)
        for probe in allowed:
            with pytest.raises(AssertionError):
                prober.check(allowed, [probe])
        with pytest.raises(AssertionError):
            prober.expect(refused, timeout_s=0)
