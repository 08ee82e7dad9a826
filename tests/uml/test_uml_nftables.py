"""The table writer on the guest's kernel, whose only nftables family is `bridge`."""

from unittest import mock

from meshnet.linux.firewall import nftables
from meshnet.linux.firewall.incremental.writer import GenerationDetector, ModelWriter
from meshnet.linux.firewall.nftables import TableId
from meshnet.linux.firewall.tables import Table


def test_tables_of_a_missing_family_are_reported_and_not_loaded_again():
    bridge, *unsupported = ids = [TableId(family, "ours") for family in ("bridge", "ip", "ip6")]
    writer, second = (ModelWriter(generations=GenerationDetector()) for _ in range(2))
    tables = [Table(id_, "chain empty {\n}") for id_ in ids]
    try:
        with mock.patch.object(nftables, "load", wraps=nftables.load) as load:
            for replaced in ({bridge}, set(), set()):
                assert writer.write_tables(tables) == replaced
                assert list(writer.errors) == unsupported
            assert not second.write_tables(tables[1:])
        assert nftables.list_tables() == [bridge]
        assert load.call_count <= 2, "all tables together, and then the supported one"
    finally:
        writer.write_tables(())
