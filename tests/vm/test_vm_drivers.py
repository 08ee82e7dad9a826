"""The drivers odp and ovs with ESP, beside the features that see or follow their devices."""

import pytest

from netns.fixtures.fast_path import start_private_switch
from support.matrix import deep_only
from vm.ipsec_flush import check_ipsec_flush
from vm.test_vm_defaults import EspContract

pytestmark = [deep_only, pytest.mark.usefixtures("kernel")]


class DriverContract(EspContract):
    # This does not depend on the driver, and test_vm_defaults.py runs it.
    test_standing_connections_survive_a_conntrack_flush_and_the_first_policy = None
    # With these drivers and ESP, test_vm_flow_cache.py hits the cache, rekeys and restarts, and the
    # `uml` tier takes over under traffic.
    test_flow_cache_is_hit_or_status_says_why = None
    test_rekey_loses_no_connection = None
    test_restart_loses_no_connection = None
    test_takeover_loses_no_connection = None
    test_policy_is_still_enforced = None


class TestDatapath(DriverContract):
    driver = "odp"

    @classmethod
    def prepare(cls, site):
        return "--fastpath", "odp"


class TestOpenVSwitch(DriverContract):
    """A host that runs ovs-vswitchd, which `--fastpath auto` prefers."""

    driver = "ovs"

    @classmethod
    def prepare(cls, site):
        for number, host in enumerate(site.underlay.hosts[:2], 1):
            site.variables[number] = (f"OVS_RUNDIR={start_private_switch(host, site).directory}",)
        return ()


@pytest.mark.parametrize(
    ("driver", "version"), [("odp", 4), ("odp", 6), ("vxlan", 6), ("ovs", 4), ("ovs", 6)]
)
def test_flushed_ipsec_policies_let_no_plaintext_pass(driver, version):
    check_ipsec_flush(driver, ipv6=version == 6)
