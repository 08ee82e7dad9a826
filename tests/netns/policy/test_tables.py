"""The kernel accepts every incremental change of the policy's tables, and matches the model."""

import contextlib
from random import Random

import pytest

from meshnet.cli.lab.hosts import Namespace
from meshnet.features.policy.engine.engine import PolicyEngine
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.writer import ModelWriter
from meshnet.linux.firewall.tables import count_rules
from netns.fixtures.tools import in_namespace
from support.matrix import seeds
from support.networkpolicy.changes import KEYS, PEER, generate_change, generate_fact
from support.networkpolicy.overlay import SETTINGS

BATCHES = 40


def write_random_changes(rng):
    engine = PolicyEngine(PEER, SETTINGS)
    tables = engine.compiler.filter, engine.compiler.guards
    batch = [generate_fact(*key, rng) for key in KEYS]
    with contextlib.closing(ModelWriter(tables)) as writer:
        for number in range(BATCHES):
            skeletons, replacements = (
                [table.skeleton for table in tables],
                writer.replacements.total(),
            )
            for fact in batch:
                engine.handle_fact(*fact)
            engine.compile()
            writer.write()
            assert (writer.errors, writer.check()) == ({}, False)
            # The writer hides a rejected change by replacing the whole table.
            changed = sum(t.skeleton != old for t, old in zip(tables, skeletons, strict=True))
            assert number == 0 or writer.replacements.total() == replacements + changed, batch
            assert set(nftables.list_tables()) == {table.id for table in tables if table.skeleton}
            for table in (each for each in tables if each.skeleton):
                rules = count_rules(table.skeleton) + sum(map(len, table.chains.values()))
                assert len(nftables.read_rules(table.id)) == rules
                for name in table.sets:
                    elements = nftables.read_elements(table.id, name)
                    assert elements.keys() == table.list_elements(name).keys(), name
            batch = [generate_change(rng) for _ in range(rng.randint(1, 6))]


@pytest.mark.parametrize("seed", seeds(2, first=0))
def test_random_changes_reach_the_kernel_without_replacing_a_table(seed):
    with contextlib.closing(Namespace()) as namespace:
        in_namespace(namespace, lambda: write_random_changes(Random(seed)))


def test_the_rules_load_on_a_host_without_protocol_and_service_names(tmp_path):
    engine = PolicyEngine(PEER, SETTINGS)
    engine.handle_fact("native", "all", '{"select": {}, "accept": []}')
    engine.compile()
    tables = engine.compiler.filter, engine.compiler.guards
    assert all(table.skeleton for table in tables)
    (path := tmp_path / "rules.nft").write_text("".join(each.format_table() for each in tables))
    hide = "for f in /etc/protocols /etc/services; do [ ! -e $f ] || mount -B /dev/null $f; done"
    with contextlib.closing(Namespace()) as namespace:
        result = namespace.run("unshare", "--mount", "sh", "-ec", f"{hide}; nft -f {path}")
    assert result.returncode == 0, result.stderr
