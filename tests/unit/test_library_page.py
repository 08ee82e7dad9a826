"""Tests that docs/guides/library.md lists every `MeshConfig` parameter with its default."""

import attrs

from meshnet import MeshConfig
from support.pages import page, section, tables


def test_table_lists_every_parameter_in_order_with_its_default() -> None:
    [rows] = tables(section(page("guides/library.md"), "Configuration"))
    listed = [(row[0].strip("`"), row[1].strip("`")) for row in rows]
    assert listed == [(each.name, repr(each.default)) for each in attrs.fields(MeshConfig)]
