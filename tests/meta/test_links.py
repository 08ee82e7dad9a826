"""Checks that every relative Markdown link points to an existing file and heading."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.tree import ROOT, relative

DIRECTORIES = (".", "docs/**", "benchmarks", "deploy", "examples", "tests", "tests/vectors")
PAGES = sorted(path for directory in DIRECTORIES for path in ROOT.glob(f"{directory}/*.md"))


def read_prose(page: Path) -> str:
    """Return the page's text without its code blocks, where brackets are not links."""
    return re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.M | re.S)


def list_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ (.+)$", read_prose(page), re.M)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def find_broken_links(page: Path) -> Iterator[str]:
    for link in re.findall(r"\]\(([^)\s]+)\)", read_prose(page)):
        if ":" in link:
            continue  # An external URL.
        name, _, anchor = link.partition("#")
        target = page.parent / name if name else page
        if not target.exists() or (anchor and anchor not in list_anchors(target)):
            yield link


@pytest.mark.parametrize("page", PAGES, ids=relative)
def test_page_has_no_broken_links(page: Path) -> None:
    assert list(find_broken_links(page)) == []
