"""How the compiler combines policies, and follows the changes of policies and workloads."""

import pytest

from meshnet.features.policy.model import (
    NamedPort,
    ProxiedPorts,
    Requirement,
    Verdict,
    build_selector,
)
from meshnet.linux.firewall.tables import POLICY, build_table_id
from support.compiled_host import BRIDGE, LOCAL, REMOTE, CompiledHost, allow

BACKEND, IS_BACKEND = build_selector(tier="back"), {"tier": ("back",)}


@pytest.fixture
def host():
    return CompiledHost()


def list_clients(host, server="db"):
    return [client for client in ("api", "other") if host.connects(client, server)]


def list_content(host):
    return [
        (table.skeleton, table.chains, {name: table.list_elements(name) for name in table.sets})
        for table in (host.compiler.filter, host.compiler.guards)
    ]


def test_enforced_policies_add_up_but_an_audited_one_does_not_widen_them(host):
    host.isolate("db", "ingress", allow("other"), name="trial", is_audit=True)
    assert host.judge("ingress", "api", "db") == Verdict("audited", ("trial",))
    assert host.compiler.isolated == set()
    host.isolate("db", "ingress", allow("api"))
    assert (list_clients(host), host.compiler.isolated) == (["api"], {"db"})
    host.isolate("db", "ingress", allow("other"), name="trial")
    assert list_clients(host) == ["api", "other"]
    host.compiler.put_policies("ingress", ())
    host.compile()
    assert list_clients(host) == ["other"]


def test_edit_of_a_policy_rebuilds_only_its_former_and_new_subjects(host):
    host.isolate("db", "egress", allow("api"))
    assert host.isolate("db", "egress", allow("api")) == set()
    assert host.isolate("db", "egress", allow("other")) == {"db"}
    assert (host.connects("db", "api"), host.connects("db", "other")) == (False, True)
    assert host.isolate("web", "egress") == {"db", "web"}
    assert (host.connects("db", "api"), host.connects("web", "api")) == (True, False)
    assert host.compiler.isolated == {"web"}
    assert host.change("db") == host.change("api", IS_BACKEND) == set()


def test_subjects_follow_their_labels_and_share_their_chains(host):
    host.isolate(BACKEND, "ingress", allow("api"))
    host.change("db", IS_BACKEND)
    chains = dict(host.compiler.filter.chains)
    host.change("web", IS_BACKEND)
    host.change("db")
    assert (list_clients(host), list_clients(host, "web")) == (["api", "other"], ["api"])
    assert host.compiler.filter.chains == chains


@pytest.mark.parametrize(
    "requirement", [Requirement("tier"), Requirement("tier", frozenset({"back", "cache"}))]
)
@pytest.mark.parametrize("is_negated", [False, True])
def test_peers_follow_their_labels(host, requirement, is_negated):
    rule = allow(build_selector(requirement._replace(is_negated=is_negated)))
    host.isolate("db", "ingress", rule)
    for labelled, bare, tier in (("api", "other", "back"), ("other", "api", "cache")):
        expected = [bare if is_negated else labelled]
        host.change(labelled, {"tier": ("first", tier)})
        host.change(bare)
        assert list_clients(host) == expected
        host.isolate("db", "ingress")
        host.isolate("db", "ingress", rule)
        assert list_clients(host) == expected


def test_peer_includes_its_secondary_address(host):
    host.isolate("web", "egress", allow("db"))
    assert host.connects("web", "secondary")


def test_peer_with_unknown_labels_matches_no_selector(host):
    host.change("api", is_pending=True)
    host.isolate("db", "ingress", allow(build_selector(Requirement("tier", is_negated=True))))
    host.change("other", is_pending=True)
    assert list_clients(host) == []


def test_subject_with_unknown_labels_fails_closed_if_an_enforced_policy_may_select_it(host):
    host.change("db", is_pending=True)
    host.isolate(BACKEND, "egress", is_audit=True)
    host.isolate("db", "ingress", allow("api"), name="certain")
    host.isolate("db", "ingress", allow("other"), name="trial", is_audit=True)
    assert host.compiler.pending == set()
    host.isolate(BACKEND, "ingress", allow("other"), name="possible")
    assert (list_clients(host), host.compiler.pending) == (["api"], {"db"})
    assert host.judge("ingress", "other", "db") == Verdict("pending", ("certain", "possible"))
    reply = host.send("db", "other", "tcp", 50000, 80, fields={"tcp flags": "ack"})
    assert reply == host.send("other", "db") == "drop dropped_unlabelled"
    assert host.connects("db", "other")
    host.isolate("db", "egress")
    assert host.compiler.pending == {"db"}
    host.change("db", IS_BACKEND)
    assert (list_clients(host), host.compiler.pending) == (["api", "other"], set())


def test_program_is_filtered_at_the_local_hooks_until_it_leaves(host):
    host.compiler.put_workload("host", None)
    host.change("db", port=None, is_program=True)
    host.isolate("db", "ingress")
    host.change("web", IS_BACKEND)
    assert host.send("api", "db", hook="input") == "drop refused_ingress"
    for name in ("db", "web"):
        host.compiler.put_workload(name, None)
    host.compile()
    assert host.send("api", "db", hook="input") == "accept"


def test_removed_host_leaves_no_jump_to_its_chains(host):
    host.isolate("host", "ingress")
    host.compiler.put_workload("host", None)
    host.compile()
    assert host.connects("api", "host")


def test_removed_policies_and_workloads_leave_nothing_behind(host):
    host.change("db", proxied=(ProxiedPorts("tcp", b"", 8080, 80, 2),))
    for peer in ("api", "other", "api"):
        for name in LOCAL:
            rules = allow(peer), allow(None, NamedPort("tcp", "http"))
            host.isolate(name, "ingress", *rules, name=name)
    for name in LOCAL:
        assert list_clients(host, name) == ["api"]
        host.compiler.put_policies(name, ())
        host.compile()
    assert list_content(host) == list_content(CompiledHost())
    for name in LOCAL + REMOTE:
        host.compiler.put_workload(name, None)
    host.compile()
    for skeleton, chains, sets in list_content(host):
        assert not any((skeleton, *chains.values(), *sets.values()))
    assert (host.compiler.subjects, host.compiler.guarded) == ({}, set())


def test_tables_have_the_ids_by_which_the_host_firewall_removes_them(host):
    assert host.compiler.filter.id == build_table_id("inet", POLICY, BRIDGE)
    assert host.compiler.guards.id == build_table_id("bridge", POLICY, BRIDGE)
