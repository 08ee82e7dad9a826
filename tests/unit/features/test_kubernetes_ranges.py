"""Tests the parsing of the cluster's ranges, and the troubles that they cause."""

from ipaddress import ip_network

import pytest

from meshnet.errors import ConfigError
from meshnet.features.kubernetes.ranges import (
    CLUSTER_CIDR,
    ClusterRanges,
    Networks,
    find_range_troubles,
    parse_ranges,
)

PODS = ip_network("10.244.0.0/16")
PODS6 = ip_network("fd00::/56")


def parse(*texts: str) -> Networks:
    return tuple(map(ip_network, texts))


@pytest.mark.parametrize(
    ("document", "expected"),
    [
        ("\ufeffmode: ipvs\r\nclusterCIDR: 10.244.0.1/16 # pods\r\n", (PODS,)),
        ('{"clusterCIDR": "fd00::/56, 10.244.0.0/16"}', parse("fd00::/56", "10.244.0.0/16")),
        ('clusterCIDR: ""', ()),
        ("clusterCIDR: null", ()),
        ("# clusterCIDR: 10.0.0.0/8", ()),
        ("nested:\n  clusterCIDR: 10.0.0.0/8", ()),
    ],
)
def test_ranges_are_parsed(document: str, expected: Networks) -> None:
    assert parse_ranges(document, CLUSTER_CIDR) == expected


@pytest.mark.parametrize("document", ["clusterCIDR: pods", "clusterCIDR: [a]", "a: [b"])
def test_an_invalid_range_is_not_an_absent_one(document: str) -> None:
    with pytest.raises(ConfigError):
        parse_ranges(document, CLUSTER_CIDR)


@pytest.mark.parametrize(
    ("cluster", "host_networks", "expected"),
    [
        (ClusterRanges((PODS,), (PODS,), parse("10.96.0.0/12")), parse("192.0.2.0/24"), set()),
        (ClusterRanges(), (), set()),
        (ClusterRanges(parse("10.0.0.0/16")), (), {"range-mismatch"}),
        (ClusterRanges(pods=parse("10.1.2.0/24")), (), {"range-mismatch"}),
        (ClusterRanges(pods=parse("10.244.2.0/24")), (), set()),
        (ClusterRanges((PODS,), parse("10.1.2.0/24")), (), set()),
        (ClusterRanges(services=parse("10.244.0.1/32")), (), {"service-overlap"}),
        (ClusterRanges(parse("10.0.0.0/16"), (), (PODS,)), (), {"service-overlap"}),
        (ClusterRanges(), parse("fd00::/64", "10.0.0.0/8"), {"host-overlap"}),
        (ClusterRanges((*parse("fd00::/56"), PODS)), (), {"dual-stack"}),
        (ClusterRanges(parse("fd00::/56"), (), parse("fd01::1/128")), (), {"ipv6-only"}),
    ],
)
def test_troubles(cluster: ClusterRanges, host_networks: Networks, expected: set[str]) -> None:
    troubles = find_range_troubles(PODS, [PODS], cluster, host_networks)
    assert {trouble.id.removeprefix("kubernetes-") for trouble in troubles} == expected


@pytest.mark.parametrize(
    ("used", "cluster", "host_networks", "expected"),
    [
        (PODS, ClusterRanges((PODS, PODS6), (), parse("10.96.0.0/12", "fd01::/112")), (), set()),
        (PODS, ClusterRanges((PODS, *parse("fd02::/56"))), (), {"range-mismatch"}),
        (PODS, ClusterRanges(services=parse("fd00::/112")), (), {"service-overlap"}),
        (PODS, ClusterRanges(), parse("fd00::/64"), {"host-overlap"}),
        (PODS6, ClusterRanges((PODS6,), (), parse("fd01::/112")), (), set()),
        (PODS6, ClusterRanges((PODS6, PODS)), (), {"dual-stack"}),
    ],
)
def test_troubles_with_an_ipv6_range(used, cluster, host_networks, expected) -> None:
    troubles = find_range_troubles(used, [used], cluster, host_networks, PODS6)
    assert {trouble.id.removeprefix("kubernetes-") for trouble in troubles} == expected
