"""The balancer's rules use only what the oldest supported kernel accepts."""

import re
from ipaddress import ip_interface

from meshnet.features.services.balancer import rules


def test_no_rule_uses_a_map_as_a_set():
    """Debian 12's Linux 6.1 rejects such a rule, and with it the whole table."""
    own = ip_interface("10.32.0.1/12"), ip_interface("fd00::1/64")
    skeleton = rules.build_skeleton("meshbr0", [a.ip for a in own], [a.network for a in own])
    matched = re.findall(r"(?<!map )@(\w+)", skeleton)
    assert matched
    assert not [n for n in matched if rules.SETS[n].data or rules.SETS[n].is_verdict_map]
