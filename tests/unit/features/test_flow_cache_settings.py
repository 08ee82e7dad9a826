"""The node refuses flow cache options that it cannot obey."""

import pytest

from meshnet.errors import ConfigError
from meshnet.node.host.bridge_name import select_bridge
from meshnet.node.takeover.protocol import describe_data_path
from support.settings import parse_options

SHORTCUT = "--tunnel-shortcut --trusted-subnets 192.0.2.0/24"


@pytest.mark.parametrize(
    ("options", "conflict"),
    [
        ("--flow-cache on --no-tap", "--no-tap"),
        ("--tunnel-shortcut", "--trusted-subnets"),
        (f"{SHORTCUT} --flow-cache off", "--flow-cache off"),
        (f"{SHORTCUT} --fastpath odp", "--fastpath odp"),
        (f"{SHORTCUT} --fastpath off", "--fastpath off"),
        (f"{SHORTCUT} --no-tap", "--no-tap"),
    ],
)
def test_conflicting_options_are_refused(options, conflict):
    with pytest.raises(ConfigError, match=conflict):
        parse_options(options.split(), {})


def test_shortcut_implies_a_bridge():
    assert select_bridge(parse_options(SHORTCUT.split(), {}))


@pytest.mark.parametrize(("driver", "is_inherited"), [("auto", False), ("vxlan", True)])
def test_successor_with_the_shortcut_inherits_only_the_driver_vxlan(driver, is_inherited):
    options = f"--trusted-subnets 192.0.2.0/24 --fastpath {driver}".split()
    predecessor = describe_data_path(parse_options(options, {}).settings)
    successor = describe_data_path(parse_options([*options, "--tunnel-shortcut"], {}).settings)
    assert (predecessor == successor) == is_inherited
