"""Policies survive the round trip through their file and their records, whatever their text is."""

from ipaddress import ip_network

from hypothesis import given
from hypothesis import strategies as st

from meshnet.containers.labels import is_publishable
from meshnet.containers.selectors import PROTOCOLS, PortRange, build_terms
from meshnet.features.policy.model import DIRECTIONS
from meshnet.features.policy.native import records
from meshnet.features.policy.native.listing import join_blocks
from meshnet.features.policy.native.policy_file import is_valid_name, parse_file
from meshnet.features.policy.native.specs import GuardsSpec, PolicySpec, RuleSpec, build_table
from meshnet.settings.toml_writer import format_entry

PIECES = [*"\"'\\,=#[]{}. /:!*aA1é\u00a0\u200b\U0001f600", "label:", "name", "Kind", "::", "'''"]
texts = (st.lists(st.sampled_from(PIECES), max_size=4).map("".join) | st.text(max_size=4)).filter(
    is_publishable
)
words = texts.filter(bool)
keys = words.map("label:".__add__) | st.sampled_from(["service", "project", "name", "host"])
labels = st.dictionaries(words.map("label:".__add__), texts, max_size=1)
selectors = st.builds(
    lambda *parts: build_terms({k: v for part in parts for k, v in part.items()}.items()),
    st.dictionaries(keys, words, max_size=2),
    labels,
    st.sampled_from([{}, {"kind": "host"}, {"pod": "no"}]),
)
networks = st.builds(
    lambda address, bits: ip_network((address, address.max_prefixlen - bits), strict=False),
    st.ip_addresses(v=4) | st.ip_addresses(network="2000::/3"),
    st.integers(0, 32),
)
protocols, numbers = st.sampled_from(list(PROTOCOLS)), st.integers(1, 65535)
ports = protocols.map(PortRange) | st.builds(
    lambda protocol, ends: PortRange(protocol, min(ends), max(ends)),
    protocols,
    st.lists(numbers, min_size=1, max_size=2),
)
port_lists = st.lists(ports, min_size=1, max_size=2, unique=True).map(tuple)
rules = st.builds(RuleSpec, st.none() | selectors | networks, st.none() | port_lists)
rule_lists = st.lists(rules, max_size=2, unique=True).map(tuple)
policies = st.builds(
    PolicySpec,
    selectors,
    st.dictionaries(st.sampled_from(DIRECTIONS), rule_lists, min_size=1),
    st.booleans(),
)


@given(words.filter(is_valid_name), policies)
def test_a_policy_round_trips(name, spec):
    text = join_blocks([format_entry(name, build_table(spec))])
    assert all(line.isprintable() for line in text.split("\n"))
    assert parse_file(text).policies == {name: spec}
    assert records.parse_policy_spec(records.pack_policy(spec)) == (spec, True)


@given(st.sampled_from([None, True, False]), words, labels)
def test_the_guards_round_trip(guards, name, more):
    unguarded = (build_terms([("name", name), *more.items()]),)
    spec = GuardsSpec(guards is True, unguarded, is_off=guards is False)
    file = parse_file(join_blocks([format_entry(*each) for each in spec.build_table().items()]))
    assert (file.guards, file.unguarded) == (guards, unguarded)
    assert records.parse_guards_spec(records.pack_guards(spec)) == spec
