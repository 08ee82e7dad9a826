"""The manual's site (`make docs`) builds strictly, and the pages' commands also suit zsh."""

import re
import subprocess
import sys
from html import unescape

import pytest

from support.tree import ROOT, relative

PAGES = [
    *(ROOT / name for name in ("README.md", "CHANGELOG.md", "deploy/README.md")),
    *sorted(ROOT.glob("docs/**/*.md")),
]
CONTRIBUTOR_PAGES = [
    ROOT / "CONTRIBUTING.md",
    ROOT / "tests/README.md",
    ROOT / "benchmarks/README.md",
]


@pytest.mark.slow
def test_site_has_every_page_without_dead_links_or_raw_markdown(tmp_path):
    site = tmp_path / "site"
    subprocess.run([sys.executable, ROOT / "tools/manual/build.py", site], check=True)
    for page in *PAGES, ROOT / "examples/README.md", ROOT / "CONTRIBUTING.md":
        path = site / page.relative_to(ROOT).with_suffix("")
        directory = path.parent if page.name == "README.md" else path
        html = (directory / "index.html").read_text(encoding="utf-8")
        article = html.partition("<article")[2].partition("</article>")[0]
        for link in re.findall(r'href="([^":#]+)[#"]', article):
            target = directory / unescape(link)
            assert target.is_file() or (target / "index.html").exists(), (page, link)
        prose = re.sub(r"<code.*?</code>", "", article, flags=re.S)
        assert not re.findall(r".*(?:```|\|---|\]\().*|^(?:-|\d\.) .*", prose, re.M), page


@pytest.mark.parametrize("page", PAGES + CONTRIBUTOR_PAGES, ids=relative)
def test_shell_blocks_have_no_comments(page):
    """Interactive zsh passes a comment to the command as arguments."""
    blocks = re.findall(r"```sh\n(.*?)```", page.read_text(encoding="utf-8"), re.S)
    commands = re.sub(r"<<'?(\w+)'?.*?\n *\1\n", "\n", "".join(blocks), flags=re.S)
    assert not re.findall(r"^(?:.* )?# .*", commands, re.M)
