"""Build the manual's site with Zensical (`make docs`): build.py DIRECTORY.

The site has the README and every file that its links lead to, at their paths in the repository. A
broken link or anchor fails the build. Pagefind provides the search.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from html import escape, unescape
from itertools import groupby
from os.path import normpath
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[2]
INDEX = ROOT / "docs/README.md"
# `make docs` writes the API reference into the finished site.
API_ENTRY = '{"All public names" = "api/index.html"}'
LIST_ITEM = re.compile(r"(?:-|\d+\.) ")
# The URL prefixes of each search index; the first match wins. search.js weights the indexes.
SEARCH_INDEXES = {
    "internals": ("docs/internals/", "CONTRIBUTING/", "tests/", "benchmarks/"),
    "reference": ("docs/reference/", "CHANGELOG/"),
    "guides": ("",),
}
LOCAL_LINK = re.compile(r"\]\(([^):#\s]+)(?:#[^)]*)?\)")


def convert_markdown(text: str) -> Iterator[str]:
    """Yield the lines of a page in GitHub's Markdown as Python-Markdown needs them."""
    is_code, padding, previous = False, None, ""
    for line in text.splitlines():
        if line.lstrip().startswith("```"):
            is_code = not is_code
            line = re.sub(r"(```\w*) .*", r"\1", line)  # Only the language may follow a fence.
        if line.startswith(" ") and padding:
            line = padding + line  # A list item's content must be indented by four spaces.
        elif not is_code and (item := LIST_ITEM.match(line)):
            if padding is None and previous:
                yield ""  # A list cannot interrupt a paragraph.
            elif padding and previous.startswith(" "):
                yield ""  # The item would otherwise continue the last item's second paragraph.
            padding = " " * (4 - item.end())
        elif line and not previous:
            padding = None
        if not is_code and line.startswith("|"):  # A code span would show the backslash.
            line = re.sub(r"`[^`]*`", lambda span: span[0].replace(r"\|", "|"), line)
        yield line
        previous = line


def copy_sources(directory: Path) -> None:
    """Copy the README, and transitively the pages and files that it links to."""
    pending = [ROOT / "README.md"]
    while pending:
        source = pending.pop()
        target = directory / source.relative_to(ROOT)
        if target.exists() or not source.is_file():
            continue  # Zensical reports a missing file with the position of its link.
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.suffix != ".md":
            shutil.copyfile(source, target)
            continue
        text = source.read_text(encoding="utf-8")
        target.write_text("\n".join(convert_markdown(text)), encoding="utf-8")
        # `resolve` would follow a symlink, whose target the link does not name.
        pending += (Path(normpath(source.parent / link)) for link in LOCAL_LINK.findall(text))


def format_navigation() -> str:
    """Return the TOML array of the index's sections, each with the pages of its table."""
    tabs = ['{Home = ["README.md", "docs/README.md"]}']
    for part in INDEX.read_text(encoding="utf-8").split("\n## ")[1:]:
        entries = []
        for title, link in re.findall(r"^\| \[(.*?)\]\((.*?)\)", part, re.MULTILINE):
            page = (INDEX.parent / link).resolve().relative_to(ROOT)
            entries.append(f'{{{json.dumps(title)} = "{page}"}}')
            if page.name == "api.md":
                entries.append(API_ENTRY)
        if entries:
            heading = part.partition("\n")[0]
            tabs.append(f"{{{json.dumps(heading)} = [{', '.join(entries)}]}}")
    return f"[{', '.join(tabs)}]"


def write_search_documents(page: list[dict[str, str]], directory: Path) -> None:
    """Write a file for each section of a page, because Pagefind ranks whole files.

    Pagefind requires every word of a query, so one more file has the whole page. It answers a
    question whose words are in no single section.
    """
    top, *sections = page
    whole = f"<h1>{top['title']}</h1>{top['text']}"
    bodies = {}
    for section in sections:
        anchor = section["location"].partition("#")[2]
        bodies[f"#{anchor}"] = f"<h1>{section['title']}</h1>{section['text']}"
        whole += f'<h2 id="{anchor}">{section["title"]}</h2>{section["text"]}'
    bodies["index.html"] = whole

    title = escape(unescape(top["title"]))
    head = f'<html lang="en"><meta data-pagefind-meta="page[content]" content="{title}">'
    directory.mkdir(parents=True, exist_ok=True)
    for name, body in bodies.items():
        (directory / name).write_text(f"{head}<body>{body}</body></html>", encoding="utf-8")


def build_search_indexes(site: Path, work: Path) -> None:
    """Index the sections that Zensical has extracted from the site's pages."""
    sections = json.loads((site / "search.json").read_text(encoding="utf-8"))["items"]
    for url, page in groupby(sections, lambda each: each["location"].partition("#")[0]):
        name = next(name for name, prefixes in SEARCH_INDEXES.items() if url.startswith(prefixes))
        write_search_documents(list(page), work / name / url)
    for name in SEARCH_INDEXES:
        options = "--site", work / name, "--output-path", site / "pagefind" / name
        command = sys.executable, "-m", "pagefind", "--quiet", "--glob", "**/{#*,*.html}", *options
        subprocess.run(command, check=True)


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    template = Path(__file__).with_name("zensical.toml").read_text(encoding="utf-8")
    config = template.replace("[project]\n", f"[project]\nnav = {format_navigation()}\n")
    with TemporaryDirectory() as work:
        copy_sources(Path(work, "source"))
        shutil.copytree(Path(__file__).with_name("overrides"), Path(work, "overrides"))
        Path(work, "zensical.toml").write_text(config, encoding="utf-8")
        command = sys.executable, "-m", "zensical", "build", "--strict"
        if subprocess.run(command, cwd=work, check=False).returncode:
            sys.exit("docs: cannot build the site: correct the pages that are named above")
        build_search_indexes(Path(work, "site"), Path(work))
        shutil.rmtree(sys.argv[1], ignore_errors=True)
        shutil.move(Path(work, "site"), sys.argv[1])


if __name__ == "__main__":
    main()
