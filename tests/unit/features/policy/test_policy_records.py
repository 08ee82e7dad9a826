"""The replicated records of native policies, including those of a later release."""

import json

import pytest

from meshnet.containers.selectors import parse_selector
from meshnet.features.endpoints import Entry
from meshnet.features.policy.attributes import build_attributes
from meshnet.features.policy.model import Guards, Workload
from meshnet.features.policy.native import records
from meshnet.features.policy.native.policy_file import parse_file
from meshnet.features.policy.native.specs import compile_selector

GOOD_RULE = {"from": {"service": "api"}, "ports": ["80"]}


def make_workload(name="c", kind="container", *, is_pod=False, project="", **labels):
    entry = Entry(name, kind, names=(name,), labels=tuple(labels.items()), project=project)
    return Workload(name, build_attributes(entry, "H1", is_pod=is_pod), ())


def parse(**fields):
    return records.parse_policies("p", json.dumps({"select": {"service": "db"}} | fields).encode())


def test_the_stored_format_is_stable():
    text = '[p]\nselect="tier=a"\naudit=true\nconnect=[{to="fd00::/8",ports=[1,"2-3/udp"]},{}]'
    assert records.pack_policy(parse_file(text).policies["p"]) == (
        b'{"audit":true,"connect":[{"ports":["1","2-3/udp"],"to":"fd00::/8"},{}],'
        b'"select":{"label:tier":"a"}}'
    )


def test_a_subject_is_a_container_but_a_peer_may_be_a_pod():
    [policy], is_understood = parse(select={}, accept=[{"from": {}}])
    assert is_understood
    workloads = make_workload(), make_workload(is_pod=True), make_workload(kind="host")
    assert [policy.subjects.evaluate(each) for each in workloads] == [True, False, False]
    assert [policy.rules[0].peers[0].evaluate(each) for each in workloads] == [True, True, False]


@pytest.mark.parametrize(
    "rule",
    [
        GOOD_RULE | {"except": ["192.0.2.1"]},
        GOOD_RULE | {"from": {"zone": "eu"}},
        GOOD_RULE | {"from": None},
        GOOD_RULE | {"from": "192.0.2.1/8"},
        GOOD_RULE | {"ports": []},
        GOOD_RULE | {"ports": None},
        GOOD_RULE | {"ports": ["http"]},
        {"to": {}},
        "all",
    ],
    ids=str,
)
def test_a_rule_that_is_not_understood_allows_nothing(rule):
    assert parse(accept=[rule, GOOD_RULE]) == (parse(accept=[GOOD_RULE])[0], False)


def test_an_unknown_term_of_the_subjects_isolates_without_allowing():
    later = parse(select={"service": "db", "zone": "eu"}, accept=[GOOD_RULE])
    assert later == (parse(accept=[])[0], False)


@pytest.mark.parametrize("fields", [{"audit": "later"}, {"priority": 1}])
def test_a_policy_with_an_unknown_field_is_still_enforced(fields):
    assert parse(accept=[GOOD_RULE], **fields) == (parse(accept=[GOOD_RULE])[0], False)


def test_a_label_alone_exempts_no_container_even_in_a_record():
    record = json.dumps({"unguarded": [{"service": "a"}, {}, {"name": "r", "zone": "eu"}]})
    assert records.parse_guards(record.encode()) == Guards()


def test_label_keys_are_listed_for_both_kinds_of_record():
    policy = {"select": {"label:a": "1", "host": "h"}, "connect": [{"to": {"service": "b"}}]}
    assert records.list_label_keys(json.dumps(policy).encode()) == {"a", "service"}
    assert records.list_label_keys(b'{"unguarded":[{"name":"r","label:name":"x"}]}') == {"name"}


@pytest.mark.parametrize(
    ("workload", "selector"),
    [
        (make_workload("Web"), "name=web"),
        (make_workload(app="db", project="shop"), "service=db,project=shop"),
        (make_workload(service="a,kind=host"), 'service="a,kind=host"'),
        (make_workload(kind="host"), "kind=host,host=h1"),
        (make_workload(app="db", is_pod=True), ""),
    ],
)
def test_a_workload_is_described_by_a_selector_that_matches_it(workload, selector):
    assert records.describe_workload(workload) == selector
    assert not selector or compile_selector(parse_selector(selector)).evaluate(workload)
