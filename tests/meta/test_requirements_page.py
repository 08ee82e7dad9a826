"""Tests that docs/reference/requirements.md agrees with the table of kernel features."""

import re

from meshnet._util.trouble_kinds import load_catalogue
from meshnet.linux import kernel
from support.pages import section
from support.tree import ROOT

PAGE = (ROOT / "docs/reference/requirements.md").read_text(encoding="utf-8")
ROWS = [
    [cell.strip() for cell in line.split("|")[1:-1]]
    for line in section(PAGE, "Kernel features").splitlines()
    if line.startswith("| `")
]


def test_each_feature_has_a_row_with_its_options_modules_and_uses() -> None:
    documented = [[re.sub("[`,]", "", cell) for cell in row[:3]] + [row[3]] for row in ROWS]
    assert documented == [[f.id, f.options, f.modules, f.needed_for] for f in kernel.FEATURES]


def test_the_named_troubles_exist() -> None:
    named = {name for row in ROWS for name in re.findall(r"`(\w+(?:-\w+)+)`", row[4])}
    known = {*load_catalogue(), *(f.id for f in kernel.FEATURES)}
    assert named
    assert named <= known


def test_the_page_states_the_minimum_version_of_nft() -> None:
    assert f"`nft` {kernel.MIN_NFT_VERSION} " in PAGE
