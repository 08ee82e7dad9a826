"""What `apply`, `rm` and `suggest` make of the stored policies."""

import pytest

from meshnet.errors import PolicyError
from meshnet.features.policy.native.plan import decode_records, plan_apply, plan_removal
from meshnet.features.policy.native.policy_file import MAX_POLICIES, parse_file
from meshnet.features.policy.native.suggestions import MAX_RANGES_PER_RULE, Suggester

DB = '[db]\nselect = "service=db"\naccept = [{ from = "service=api", ports = [5432] }]\n'
ALL = '[all]\nselect = "host=h1"\naccept = []\nconnect = []\naudit = true\n'
GUARDS = 'guards = true\nunguarded = ["name=router"]\n'


def execute(records, plan):
    return {name: value for name, value in records.items() if name not in plan.remove} | plan.put


def apply(text, records=(), *, prune=False):
    return execute(dict(records), plan_apply(dict(records), parse_file(text), prune=prune))


def test_only_changed_policies_are_written():
    records = apply(DB + ALL)
    web = DB.replace("db", "web")
    plan = plan_apply(records, parse_file(DB.replace("5432", '"5432/TCP"') + web), prune=True)
    actions = {change["name"]: change["action"] for change in plan.changes}
    assert actions == {"db": "unchanged", "web": "added", "all": "removed"}
    assert (list(plan.put), plan.remove) == (["web"], ["all"])


def test_each_top_level_key_stays_until_it_is_named_or_pruned():
    records = apply(GUARDS + DB)
    assert apply(DB, records) == records
    assert apply("guards = false", records) == apply(GUARDS.replace("true", "false") + DB)
    assert apply("unguarded = []", records) == apply("guards = true\n" + DB)
    assert apply(DB, records, prune=True) == apply(DB)
    assert execute(records, plan_removal(records, ["unguarded"])) == apply("guards = true\n" + DB)
    assert execute(records, plan_removal(records, ["guards", "unguarded", "db"])) == {}
    pruned = plan_apply(records, parse_file(DB), prune=True).changes
    assert [each["name"] for each in pruned if each["action"] == "removed"] == [
        "guards",
        "unguarded",
    ]


def test_only_an_explicit_false_ends_the_default_guards():
    def is_off(records):
        return decode_records(records).guards.is_off

    off = apply("guards = false")
    assert is_off(off)
    assert is_off(apply('unguarded = ["name=r"]', off))
    assert not is_off(apply("guards = true", off))
    assert not is_off({"/guards": b'{"guards":false,"unguarded":[{"name":"r"}]}'})
    assert apply("", off, prune=True) == execute(off, plan_removal(off, ["guards"])) == {}
    assert len(plan_apply({}, parse_file("guards = false"), prune=False).warnings) == 1


def test_the_author_is_warned_when_a_policy_decides_about_the_guards():
    def count_warnings(text, records):
        return len(plan_apply(records, parse_file(text), prune=False).warnings)

    assert (count_warnings(ALL, {}), count_warnings(DB, {})) == (0, 1)
    assert (count_warnings(DB, apply(DB)), count_warnings("guards = false", apply(DB))) == (0, 1)
    both = apply("guards = true\n" + DB)
    removals = (both, ["guards"]), (both, ["db"]), (both, ["db", "guards"]), (apply(DB), ["db"])
    assert [len(plan_removal(*each).warnings) for each in removals] == [1, 0, 0, 1]


@pytest.mark.parametrize("name", ["bd", "guards", "/guards", "shop/db"])
def test_removing_an_unknown_name_is_refused(name):
    with pytest.raises(PolicyError) as caught:
        plan_removal(apply('unguarded = ["name=r"]\n' + DB), ["db", name])
    assert caught.value.code == "not_found"


def test_the_limit_covers_the_stored_policies_too():
    full = dict.fromkeys(map(str, range(MAX_POLICIES)), apply(ALL)["all"])
    with pytest.raises(PolicyError):
        apply(DB, full)
    assert list(apply(DB, full, prune=True)) == ["db"]


def make_flow(source, destination, port, *policies, direction="ingress", protocol="tcp"):
    flow = {"direction": direction, "protocol": protocol, "port": port, "policies": policies}
    flow |= {"action": "audited", "source_name": ""}
    flow |= {"source": "192.0.2.1", "source_selector": source}
    return flow | {"destination": "192.0.2.2", "destination_selector": destination}


def suggest(records, flows, enforced=(), count_subjects=len):
    suggester = Suggester(decode_records(records), count_subjects)
    for flow in flows:
        suggester.add_flow(flow)
    report = suggester.build_report(enforced)
    assert parse_file(report["toml"]).policies.keys() == report["policies"].keys()
    return report


def test_suggestions_extend_the_existing_rules_and_merge_ports():
    flows = [make_flow("service=web", "service=db,project=a", p, "db") for p in (82, 80, 81, 90)]
    flows += [make_flow("", "service=db", 53, "db", protocol="udp")]
    flows += [make_flow("service=api,project=a", "service=db", 5432, "db")]
    records = apply(DB + ALL)
    report = suggest(records, flows)
    assert report["policies"].keys() == {"db"}
    assert report["policies"]["db"]["accept"] == [
        {"from": "service=api", "ports": [5432]},
        {"from": "192.0.2.1", "ports": ["53/udp"]},
        {"from": "service=web", "ports": ["80-82", 90]},
    ]
    assert suggest(apply(report["toml"], records), flows)["added_rules"] == 0


def test_a_link_local_peer_gets_a_rule_beside_a_block_of_all_addresses():
    records = apply('[db]\nselect = "service=db"\naccept = [{ from = "::/0" }]')
    flows = [make_flow("", "service=db", 80, "db") | {"source": s} for s in ("fe80::1", "fd00::1")]
    rules = suggest(records, flows)["policies"]["db"]["accept"]
    assert rules[1:] == [{"from": "fe80::1", "ports": [80]}]


def test_only_a_masqueraded_client_gets_a_rule_without_a_peer():
    records = apply(DB + "connect = []\n")
    outsider = make_flow("", "service=db", 80, "db")
    outsider |= {"source": "0.0.0.0", "source_name": "outside, via h1"}
    egress = make_flow("service=db", "", 80, "db", direction="egress")
    egress |= {"source_name": "db", "destination": "0.0.0.0"}
    policy = suggest(records, [outsider, egress])["policies"]["db"]
    assert policy["accept"][1:] == [{"ports": [80]}]
    assert all("to" in rule for rule in policy["connect"])


def test_a_public_port_gets_one_rule_unless_its_clients_are_refused_now():
    flows = [make_flow("", "service=db", 80, "db") | {"source": f"192.0.2.{n}"} for n in range(9)]
    flows.append(make_flow("", "service=db", 22, "db"))
    rules = suggest(apply(DB), flows)["policies"]["db"]["accept"]
    assert rules[1:] == [{"ports": [80]}, {"from": "192.0.2.1", "ports": [22]}]
    report = suggest(apply(DB), [flow | {"action": "refused"} for flow in flows])
    assert all("from" in rule for rule in report["policies"]["db"]["accept"])
    assert sum("192.0.2." in warning for warning in report["warnings"]) == 9


def test_a_broad_policy_is_not_opened_but_gets_a_narrower_one():
    flows = [
        make_flow("name=a", "service=db", 1, "all", direction=d) for d in ("ingress", "egress")
    ]
    records = apply(ALL + DB.replace("service=db", "name=other"))
    policies = suggest(records, flows)["policies"]
    assert policies == {
        "a": {
            "select": "name=a,host=h1",
            "connect": [{"to": "service=db", "ports": [1]}],
            "audit": True,
        },
        "all": {"select": "host=h1", "accept": [], "connect": [], "audit": True},
        "db-2": {
            "select": "service=db,host=h1",
            "accept": [{"from": "name=a", "ports": [1]}],
            "audit": True,
        },
    }
    assert suggest(apply(suggest(records, flows)["toml"], records), flows)["added_rules"] == 0
    enforced = suggest(records, flows, ["all"])["policies"]
    assert (enforced.keys(), any("audit" in each for each in enforced.values())) == (
        policies.keys(),
        False,
    )


@pytest.mark.parametrize(("count_subjects", "names"), [(len, {"db", "x"}), (bool, {"db"})])
def test_a_policy_for_a_label_is_extended_only_if_it_selects_one_service(count_subjects, names):
    records, flow = apply(DB.replace("service=db", "tier=back")), make_flow("", "name=x", 1, "db")
    assert suggest(records, [flow], (), count_subjects)["policies"].keys() == names


def test_a_rule_goes_into_an_enforced_policy_rather_than_an_audited_one():
    records = apply(DB + "audit = true\n" + DB.replace("[db]", "[live]"))
    policies = suggest(records, [make_flow("name=a", "service=db", 1, "db", "live")])["policies"]
    assert [len(policies[name]["accept"]) for name in ("db", "live")] == [1, 2]


def test_ending_the_audit_of_only_some_policies_gives_a_warning():
    records = apply(ALL + DB + "audit = true")
    assert len(suggest(records, [], ["all"])["warnings"]) == 1
    assert suggest(records, [], ["all", "db"])["warnings"] == []


def test_hostile_labels_stay_text():
    peer, subject = 'service="x\\" }, {}, { from = \\"kind=host"', 'service="]\'#\\\\ [guards"'
    report = suggest(apply(ALL), [make_flow(peer, subject, 1, "all")])
    [policy] = (p for name, p in parse_file(report["toml"]).policies.items() if name != "all")
    assert dict(policy.select)["service"] == "]'#\\ [guards"
    assert [rule.peer for rule in policy.rules["ingress"]] == [
        (("service", 'x" }, {}, { from = "kind=host'),)
    ]


@pytest.mark.parametrize(
    "flows",
    [
        [make_flow("", "", 80, "shop/deny")],
        [make_flow("", "", 80, "all")],
        [make_flow("", "service=db", 0, "db", protocol="gre")],
        [make_flow("", "service=db", 2 * n + 1, "db") for n in range(MAX_RANGES_PER_RULE + 1)],
        [make_flow("", "service=db", 80, "later")],
    ],
)
def test_a_flow_that_no_rule_should_allow_gives_a_warning(flows):
    report = suggest(apply(DB + ALL) | {"later": b'{"select":{},"accept":[],"x":1}'}, flows)
    assert (report["added_rules"], len(report["warnings"])) == (0, 1)


def test_a_suggested_policy_stays_within_the_size_of_a_record():
    flows = [make_flow(f"name={'n' * 200}{n}", "service=db", 1, "db") for n in range(100)]
    report = suggest(apply(DB), flows)
    assert (50 < report["added_rules"] < 100, len(report["warnings"])) == (True, 1)
