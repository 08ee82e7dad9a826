"""The NetworkPolicy oracle agrees with its truth table."""

from collections import Counter

from support.networkpolicy.cases import CASES, build_listing, list_connections, list_ends
from support.networkpolicy.oracle import Cluster, is_allowed


def test_the_oracle_agrees_with_the_truth_table():
    for case in CASES:
        cluster, ends = Cluster(build_listing(case)), list_ends(case)
        for source, destination, protocol, port, family, expected in list_connections(case):
            addresses = ends[source][family], ends[destination][family]
            actual = is_allowed(cluster, *addresses, port, protocol)
            assert actual == expected, (case.name, source, destination, protocol, port, family)


def test_each_rule_has_two_cases_and_each_case_a_unique_name():
    assert min(Counter(case.rule for case in CASES).values()) >= 2
    assert len({(case.rule, case.name) for case in CASES}) == len(CASES) == 82
