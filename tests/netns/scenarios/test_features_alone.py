"""Each feature that stores state works while no other is in use, with and without a lock.

Beside other features, a feature may depend on a channel that only another one opens.
"""

import pytest

from meshnet.cli.lab.impairments import Impairments
from netns.fixtures.attaching import Site
from netns.fixtures.deployment import Deployment
from netns.fixtures.locked_deployment import LockedDeployment
from netns.fixtures.office import add_routes
from netns.fixtures.tools import assert_succeeds
from support.cli import run_cli
from support.matrix import deep_only
from support.polling import eventually
from support.stored_features import POLICY, STORED_FEATURES


@pytest.fixture
def site(scratch):
    with Site(scratch, impairments=Impairments(delay_s=0.01)) as delayed_site:
        yield delayed_site


@pytest.mark.parametrize("name", STORED_FEATURES)
@pytest.mark.parametrize("kind", [LockedDeployment, pytest.param(Deployment, marks=deep_only)])
def test_object_is_created_listed_exported_removed_and_applied(site, scratch, kind, name):
    feature, hosts = STORED_FEATURES[name], kind(site, "direct", "--fastpath", "off").hosts
    (scratch / "policy.toml").write_text(POLICY)
    arguments = {"box": site.box().pid, "policy": scratch / "policy.toml"}
    first, second = hosts

    def run(host, command):
        words = command.format(**arguments).split()
        if words[0] in ("attach", "detach"):  # These change the host's network namespace.
            return assert_succeeds(host.run_cli(*words))
        return assert_succeeds(run_cli(*words, "--api", host.api))

    def assert_listed(is_expected):
        for host in [first] if feature.is_local else hosts:
            assert ("probe" in run(host, feature.show)) == is_expected

    run(first, feature.create)
    eventually(lambda: assert_listed(True))
    assert [host.stop() for host in hosts] == [0, 0]
    for host in hosts:
        host.start()
    eventually(lambda: assert_listed(True))

    eventually(lambda: run(second, f"export {scratch}/backup"))
    files = [each.name for each in (scratch / "backup").iterdir() if "probe" in each.read_text()]
    assert files == feature.backup_file.split()

    run(first, feature.remove)
    eventually(lambda: assert_listed(False))
    if feature.backup_file:
        run(first, f"apply {scratch}/backup")
        eventually(lambda: assert_listed(True))


def test_gateway_in_a_locked_mesh_reports_its_missing_consent_unasked(site):
    admin, member = LockedDeployment(site, "direct", "--fastpath", "off").hosts
    add_routes(admin, 2)
    member.trouble("gateway-unusable")
