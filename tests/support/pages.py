"""Helpers that parse the pages under docs/, for tests that check them against the code."""

import re

from support.tree import ROOT


def page(name: str) -> str:
    """Return the text of the page ``name``, a path relative to docs/."""
    return (ROOT / "docs" / name).read_text(encoding="utf-8")


def section(text: str, heading: str) -> str:
    """Return the text under a heading of any level but the title's, including its subsections."""
    found = re.search(rf"^(##+) {re.escape(heading)}\n", text, re.MULTILINE)
    assert found, heading
    return re.split(rf"\n#{{2,{len(found[1])}}} ", text[found.end() :], maxsplit=1)[0]


def flat(text: str) -> str:
    """Collapse all whitespace in ``text``, so that matches do not depend on line breaks."""
    return " ".join(text.split())


def tables(text: str) -> list[list[list[str]]]:
    """Return the cells of each Markdown table in ``text``, row by row, without the header."""
    found = re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE)
    return [
        [line.strip().strip("|").strip().split(" | ") for line in table.splitlines()[2:]]
        for table in found
    ]


def python_blocks(text: str) -> list[str]:
    """Return the source of each fenced Python block in ``text``."""
    return re.findall(r"```python\n(.*?)```", text, re.DOTALL)
