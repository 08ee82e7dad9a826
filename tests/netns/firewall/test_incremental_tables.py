"""`ModelWriter` keeps a real kernel equal to a table's model, whatever other processes do."""

import contextlib
import errno
import random
import select
import socket
import sys
from unittest import mock

import pytest

from meshnet.cli.lab.hosts import Namespace, terminate
from meshnet.errors import FastPathError
from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.host_firewall import has_policy_tables, list_own_kinds, remove_rules
from meshnet.linux.firewall.incremental.model import SetType, TableModel
from meshnet.linux.firewall.incremental.snapshot import TableSnapshots
from meshnet.linux.firewall.incremental.writer import GenerationDetector, ModelWriter
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import (
    INCREMENTAL_KINDS,
    Set,
    Table,
    build_copy_id,
    build_table_id,
    pack_ifname,
)
from netns.fixtures.tools import in_namespace

TABLE, OTHER = TableId("inet", "meshnet_policy_a"), TableId("bridge", "meshnet_policy_a")
COPY = build_copy_id(TABLE)
NAME = " ".join(TABLE)
ADDRESS = SetType(("ipv4_addr",))
SKELETON = """
chain base {
  type filter hook input priority 0;
  ip saddr vmap @verdicts
}
"""


@pytest.fixture
def host():
    with contextlib.closing(Namespace()) as namespace:
        yield namespace


def create_table(id_=TABLE):
    table = TableModel(id_, {"verdicts": ADDRESS._replace(is_verdict_map=True)})
    table.skeleton = SKELETON
    table.add_set("one", ADDRESS)
    table.add_element("one", bytes(4))
    table.put_chain("one", ["ip saddr @one drop"])
    table.add_element("verdicts", bytes(4), "one")
    return table


def read_table(host, id_=TABLE):
    """Return the lines of the table's listing, whose order depends on its history."""
    text = host.run("nft", "list", "table", *id_).stdout.partition("\n")[2]
    # A set that was created through netlink has the same type, which nft then lists by its name.
    text = text.replace("type ipv4_addr", "typeof ip daddr")
    return sorted(
        word.strip() for line in text.replace("elements = {", "").splitlines()
        for word in line.replace("}", "").split(",") if word.strip()
    )  # fmt: skip


def run_with_writer(host, tables, scenario):
    def run():
        with contextlib.closing(ModelWriter(tables)) as writer:
            writer.write()
            scenario(writer)

    in_namespace(host, run)


def test_incremental_changes_give_the_same_table_as_a_replacement(host):
    table, rng = create_table(), random.Random(1)

    def scenario(writer):
        names, references = ["one"], []
        for step in range(120):
            name, key = rng.choice(names), bytes((10, 0, 0, rng.randrange(6)))
            match rng.randrange(6):
                case 0:
                    names.append(name := f"n{step}")
                    table.add_set(name, ADDRESS)
                    table.put_chain(name, [f"ip saddr @{name} drop"])
                case 1 if name != "one":
                    for each in [each for each in references if name in (each[0], each[2])]:
                        references.remove(each)
                        table.remove_element(*each)
                    names.remove(name)
                    table.remove_chain(name)
                    table.remove_set(name)
                case 2:
                    table.put_chain(name, [f"ip saddr @{name} tcp dport {step} drop"] * (step % 3))
                case 3 if references:
                    table.remove_element(*references.pop(rng.randrange(len(references))))
                case _:
                    references.append(rng.choice([(name, key, ""), ("verdicts", key, name)]))
                    table.add_element(*references[-1])
            if rng.random() < 0.5:
                writer.write()
        writer.write()
        assert (writer.errors, writer.replacements.total()) == ({}, 1)
        assert not writer.check()

    run_with_writer(host, [table], scenario)
    incremental = read_table(host)
    in_namespace(host, lambda: nftables.load(table.format_table()))
    assert incremental == read_table(host)


@pytest.mark.parametrize(
    "damage",
    [
        "flush ruleset",
        f"flush chain {NAME} one",
        f"flush map {NAME} verdicts",
        f"add table {NAME} {{ flags dormant; }}",
    ],
)
@pytest.mark.parametrize("loses_notifications", [False, True])
def test_only_a_change_of_its_own_tables_causes_a_replacement(host, damage, loses_notifications):
    def scenario(writer):
        def run_foreign(script):
            if loses_notifications:
                nftables.load("add table ip other\n" + "add chain ip other c\n" + flood)
            nftables.load(script)

        flood = "add rule ip other c accept\n" * 500
        with socket.fromfd(writer.fileno(), socket.AF_NETLINK, socket.SOCK_RAW) as notifications:
            if loses_notifications:
                notifications.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        expected = read_table(host)
        run_foreign("add table ip unrelated")
        assert not writer.check()
        run_foreign(damage)
        assert writer.check()
        writer.write()
        assert read_table(host) == expected
        assert not writer.check()

    run_with_writer(host, [create_table()], scenario)


def test_a_rejected_table_does_not_hold_up_the_other(host):
    good, bad = create_table(), create_table(OTHER)
    bad.put_chain("one", ["ip saddr @missing drop"])

    def scenario(writer):
        assert writer.errors.keys() == {OTHER}
        assert nftables.list_tables() == [TABLE]
        bad.put_chain("one", [])
        good.skeleton = ""
        writer.write()
        assert (writer.errors, nftables.list_tables()) == ({}, [OTHER])

    run_with_writer(host, [good, bad], scenario)


def test_a_writer_that_cannot_watch_its_table_does_not_write_it(host, monkeypatch):
    """The kernel lacked nfnetlink when the writer started, so a flush would go unnoticed."""
    no_nfnetlink = mock.Mock(side_effect=OSError(errno.EPROTONOSUPPORT, "no nfnetlink"))
    monkeypatch.setattr(nftables, "open_notification_socket", no_nfnetlink)

    def scenario(writer):
        assert (list(writer.errors), nftables.list_tables()) == ([TABLE], [])

    run_with_writer(host, [create_table()], scenario)


def build_static_table(number):
    """Return a table with each kind of set that the host firewall has, and numbered elements."""
    address, name = bytes((10, 0, 0, number)), pack_ifname(f"veth{number}")
    port, target = bytes((6, 0, 0, 0, 1, number, 0, 0)), address + bytes((2, number, 0, 0))
    address_type, port_type = ("ipv4_addr",), ("inet_proto", "inet_service")
    target_type = ("ipv4_addr", "inet_service")
    sets = (
        Set("addresses", address_type, {address: b""}),
        Set("versions", ("inet_proto",), {bytes((number,)): b""}),
        Set("names", ("ifname",), {name: b""}),
        Set("pairs", ("ifname", "ifname"), {name * 2: b""}),
        Set("ports", port_type, {port: target}, target_type),
        Set("sockets", address_type + port_type, {bytes(4) + port: target}, target_type),
    )
    return Table(TableId("ip", "sets"), "", sets)


def test_a_static_table_is_replaced_only_for_its_own_rules_and_gets_no_copy(host):
    def scenario():
        writer = ModelWriter(generations=GenerationDetector())

        def write(*tables):
            replaced = writer.write_tables(tables)
            assert (writer.errors, writer.verify()) == ({}, False)
            assert set(nftables.list_tables()) == {each.id for each in tables}
            return replaced

        first, other = build_static_table(1), Table(OTHER, "chain empty {\n}")
        assert write(first) == {first.id}
        assert write(build_static_table(2)) == set()
        assert write(build_static_table(3), other) == {OTHER}
        assert write(first, other.replaced(is_dormant=True)) == {OTHER}
        assert write(first.replaced(sets=first.sets[1:])) == {first.id}
        assert write() == set()

    with failing_nft(lambda script: ".copy" in script):
        in_namespace(host, scenario)


@contextlib.contextmanager
def failing_nft(is_rejected):
    """Make `nft` fail for the scripts that ``is_rejected`` selects."""
    load = nftables.load

    def load_or_fail(script):
        if is_rejected(script):
            raise FastPathError("out of memory")
        load(script)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(nftables, "load", load_or_fail)
        yield


def test_a_copy_keeps_the_rules_until_a_damaged_table_is_replaced(host):
    table = create_table()
    table.put_chain("one", [f'ip saddr @one drop comment "{TABLE.name}"'])

    def scenario(writer):
        expected = read_table(host)
        nftables.load(f"flush table {NAME}")
        assert writer.check()
        with failing_nft(lambda script: f"table {NAME} {{" in script):
            writer.write()
        assert writer.errors.keys() == {TABLE}
        assert read_table(host, COPY) == expected
        writer.write()
        assert (writer.errors, nftables.list_tables()) == ({}, [TABLE])
        assert read_table(host) == expected

    run_with_writer(host, [table], scenario)


def test_a_failure_to_delete_the_copy_is_reported_and_retried(host):
    table = create_table()

    def scenario(writer):
        table.skeleton += "chain added { }"
        with failing_nft(lambda script: "chain" not in script):
            writer.write()
        assert writer.errors.keys() == {TABLE}
        assert writer.replacements[TABLE] > 1  # The table's counters have been reset.
        assert not writer.check()
        writer.write()
        assert (writer.errors, nftables.list_tables()) == ({}, [TABLE])

    run_with_writer(host, [table], scenario)


@pytest.mark.parametrize("left", [[COPY], [TABLE, COPY]])
@pytest.mark.parametrize("is_needed", [False, True])
def test_the_next_writer_deletes_the_copy_of_a_killed_one(host, left, is_needed):
    table = create_table()
    host.nft("".join(map(table.format_table, left)))
    table.skeleton *= is_needed

    def scenario(writer):
        assert (writer.errors, nftables.list_tables()) == ({}, [TABLE] * is_needed)

    run_with_writer(host, [table], scenario)


@pytest.mark.parametrize("kind", INCREMENTAL_KINDS)
def test_a_remaining_copy_counts_as_a_table_of_its_interface_only(host, kind):
    table, neighbor = (create_table(build_table_id("inet", kind, n)) for n in ("a", "a.copy"))
    for name in ("a", "a.copy"):
        host.run("ip", "link", "add", name, "type", "bridge")
    host.nft(neighbor.format_table())

    def scenario(_writer):
        assert list_own_kinds("a") == set()
        nftables.load(create_table().format_table(build_copy_id(table.id)))
        assert list_own_kinds("a") == {kind}
        assert has_policy_tables("a") == (kind == "policy")
        remove_rules(["a"])
        assert nftables.list_tables() == [neighbor.id]

    table.skeleton = ""
    run_with_writer(host, [table], scenario)


def test_a_snapshot_restores_a_remaining_copy(host):
    host.nft(create_table().format_table(COPY))
    expected = read_table(host, COPY)

    def flush_and_restore():
        with contextlib.closing(TableSnapshots([TABLE])) as snapshots:
            nftables.load("flush ruleset")
            while select.select([snapshots], [], [], 0)[0]:
                snapshots.restore()

    in_namespace(host, flush_and_restore)
    assert read_table(host, COPY) == expected


FLOOD = """
import socket
sender = socket.socket(type=socket.SOCK_DGRAM)
while True:
    sender.sendto(b"", ("127.0.0.1", 9))
"""


def test_no_packet_passes_while_its_chain_or_its_table_is_replaced(host):
    """Without precautions, about one transaction in 25 lets a packet of this flood pass."""
    table, source = create_table(), bytes((127, 0, 0, 1))
    table.add_element("verdicts", source, "n0")
    table.put_chain("n0", ["drop"])
    host.run("ip", "link", "set", "lo", "up")

    def scenario(writer):
        with socket.socket(type=socket.SOCK_DGRAM) as server, contextlib.ExitStack() as stack:
            server.bind(("127.0.0.1", 9))
            stack.callback(terminate, [host.start(sys.executable, "-c", FLOOD)])
            for number in range(120):
                table.put_chain(f"n{number + 1}", ["drop"])
                table.add_element("verdicts", source, f"n{number + 1}")
                table.remove_element("verdicts", source, f"n{number}")
                table.remove_chain(f"n{number}")
                table.skeleton += "\n" * (number % 2)
                writer.write()
            assert (writer.errors, nftables.list_tables()) == ({}, [TABLE])
            with pytest.raises(BlockingIOError):
                server.recv(1, socket.MSG_DONTWAIT)
            nftables.load("flush ruleset")  # The control: the flood is running.
            server.settimeout(30)
            server.recv(1)

    run_with_writer(host, [table], scenario)
