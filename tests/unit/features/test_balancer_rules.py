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
    types = [rules.SETS[name] for name in matched if f"set {name} {{" not in skeleton]
    assert not [each for each in types if each.data or each.is_verdict_map]
