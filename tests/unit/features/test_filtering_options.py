"""The node refuses the options for egress NAT and filtering that it could not obey."""

import pytest

from meshnet.errors import ConfigError
from meshnet.features import load
from meshnet.features.firewall import _build_policy
from meshnet.settings.options import parse_options


@pytest.mark.parametrize(
    "options",
    [
        ["--no-masquerade-to", "192.0.2.0/24,fd00::1/8"],
        ["--no-masquerade-to", "192.0.2.0/24", "--no-tap"],
        ["--no-masquerade", "--no-tap"],
        ["--filter-ping", "--no-tap"],
    ],
    ids=" ".join,
)
def test_option_without_effect_is_refused(options):
    with pytest.raises(ConfigError, match=options[0]):
        parse_options(options, {}, load)


@pytest.mark.parametrize(
    ("options", "versions"), [([], [4]), (["--ipalloc-ipv6-range=fd00::/64"], [4, 6])]
)
def test_no_masquerade_covers_ipv6_only_if_containers_have_an_ipv6_gateway(options, versions):
    settings = parse_options(["--no-masquerade", *options], {}, load).settings
    assert [each.version for each in _build_policy(settings).unmasqueraded] == versions
