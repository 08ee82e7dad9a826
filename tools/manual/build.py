"""Build the manual's site with Zensical (`make docs`): build.py DIRECTORY.

The site has the README and every file that its links lead to, at their paths in the repository. A
broken link or anchor fails the build. MiniSearch, which npm installs, provides the search: it ranks
the sections by any word of a query, and also indexes the readers' phrases in questions.toml.
"""

import json
import re
import shutil
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from html import unescape
from os.path import normpath
from pathlib import Path
from tempfile import TemporaryDirectory

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
INDEX = ROOT / "docs/README.md"
# `make docs` writes the API reference into the finished site.
API_ENTRY = '{"All public names" = "api/index.html"}'
LIST_ITEM = re.compile(r"(?:-|\d+\.) ")
# The factor of a section's score, by the prefixes of its URL; the first match wins.
SEARCH_WEIGHTS = {
    ("docs/internals/", "CONTRIBUTING/", "tests/", "benchmarks/"): 0.35,
    ("docs/reference/", "CHANGELOG/"): 0.7,
    ("",): 1.0,
}
# The module and the licence of each package in package.json, which the site serves itself.
LIBRARY_FILES = {
    "minisearch": ("dist/es/index.js", "LICENSE.txt"),
    "stemmer": ("index.js", "license"),
}
MAX_EXCERPT_CHARACTERS = 170  # Two lines of a result, or five on a phone.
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


def read_questions() -> dict[str, str]:
    """Return the phrases of questions.toml by the URL of their section."""
    questions = {}
    for page, sections in tomllib.loads((HERE / "questions.toml").read_text("utf-8")).items():
        url = page.removesuffix("README.md").replace(".md", "/")
        for anchor, phrases in sections.items():
            questions[url if anchor == "top" else f"{url}#{anchor}"] = phrases
    return questions


def strip_markup(html: str) -> str:
    return " ".join(unescape(re.sub("<[^>]*>", " ", re.sub("</?code>", "", html))).split())


def list_search_documents(
    sections: list[dict[str, str]], questions: dict[str, str]
) -> Iterator[dict[str, str | float]]:
    """Yield a document for each section that Zensical has extracted, with its readers' questions.

    Exit if a question belongs to a section that does not exist.
    """
    titles = {each["location"]: strip_markup(each["title"]) for each in sections}
    if missing := sorted(questions.keys() - titles.keys()):
        sys.exit(f"docs: tools/manual/questions.toml names missing sections: {', '.join(missing)}")
    for section in sections:
        url = section["location"]
        text = strip_markup(section["text"])
        if not text and url not in questions:
            continue  # The heading only groups its subsections.
        yield {
            "id": url,
            "title": titles[url],
            "page": titles[url.partition("#")[0]],
            "text": text,
            "questions": questions.get(url, ""),
            "excerpt": textwrap.shorten(text, MAX_EXCERPT_CHARACTERS, placeholder=" …"),
            "weight": next(each for urls, each in SEARCH_WEIGHTS.items() if url.startswith(urls)),
        }


def install_search_libraries(work: Path) -> None:
    """Install the locked npm packages in ``work``, and copy their modules into its site."""
    for name in "package.json", "package-lock.json":
        shutil.copy(HERE / name, work)
    options = "--ignore-scripts", "--prefer-offline", "--no-audit", "--no-update-notifier"
    if subprocess.run(
        ("npm", "ci", "--loglevel=error", *options), cwd=work, check=False
    ).returncode:
        sys.exit("docs: cannot install the search libraries: check the access to npm's registry")
    for package, names in LIBRARY_FILES.items():
        target = work / "site/search" / package
        target.mkdir()
        for name in names:
            shutil.copy(work / "node_modules" / package / name, target)


def write_search_index(work: Path) -> None:
    """Index the site in ``work`` with the modules and the settings that a browser uses."""
    sections = json.loads((work / "site/search.json").read_text(encoding="utf-8"))["items"]
    documents = json.dumps(list(list_search_documents(sections, read_questions())))
    script = shutil.copy(HERE / "write_index.js", work)
    with (work / "site/search/index.json").open("wb") as index:
        subprocess.run(("node", script), input=documents.encode(), stdout=index, check=True)


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if shutil.which("npm") is None:
        sys.exit("docs: cannot build the manual's search without npm: install Node.js 26")
    template = (HERE / "zensical.toml").read_text(encoding="utf-8")
    config = template.replace("[project]\n", f"[project]\nnav = {format_navigation()}\n")
    with TemporaryDirectory() as work:
        copy_sources(Path(work, "source"))
        shutil.copytree(HERE / "overrides", Path(work, "overrides"))
        Path(work, "zensical.toml").write_text(config, encoding="utf-8")
        command = sys.executable, "-m", "zensical", "build", "--strict"
        if subprocess.run(command, cwd=work, check=False).returncode:
            sys.exit("docs: cannot build the site: correct the pages that are named above")
        install_search_libraries(Path(work))
        write_search_index(Path(work))
        shutil.rmtree(sys.argv[1], ignore_errors=True)
        shutil.move(Path(work, "site"), sys.argv[1])


if __name__ == "__main__":
    main()
