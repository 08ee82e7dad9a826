"""Build the manual's site with Zensical (`make docs`): build.py DIRECTORY.

The site has the README and every file that its links lead to, at their paths in the repository. A
broken link or anchor fails the build.
"""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from os.path import normpath
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parents[2]
INDEX = ROOT / "docs/README.md"
# `make docs` writes the API reference into the finished site.
API_ENTRY = '{"All public names" = "api/index.html"}'
LIST_ITEM = re.compile(r"(?:-|\d+\.) ")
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


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    template = Path(__file__).with_name("zensical.toml").read_text(encoding="utf-8")
    config = template.replace("[project]\n", f"[project]\nnav = {format_navigation()}\n")
    with TemporaryDirectory() as work:
        copy_sources(Path(work, "source"))
        Path(work, "zensical.toml").write_text(config, encoding="utf-8")
        command = sys.executable, "-m", "zensical", "build", "--strict"
        if subprocess.run(command, cwd=work, check=False).returncode:
            sys.exit("docs: cannot build the site: correct the pages that are named above")
        shutil.rmtree(sys.argv[1], ignore_errors=True)
        shutil.move(Path(work, "site"), sys.argv[1])


if __name__ == "__main__":
    main()
