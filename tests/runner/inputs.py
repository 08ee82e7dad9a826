"""Finds the files on which a part's result depends, and digests them into the result's key.

Every part depends on the product, which here is each file that is neither a page nor a Python
module of the tests or the benchmarks. A part also depends on its test files, and transitively on
the modules and the pages that they import or name in a string.
"""

import ast
import hashlib
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path, PurePath

from runner.suites import Part

_MODULE_ROOTS = ("tests/", "benchmarks/")
# pytest imports these from each directory above a test file.
_IMPLICIT_MODULES = ("conftest.py", "__init__.py")
# The tests of `meta` read the whole tree.
_READS_EVERYTHING = "meta"
# Most system tests import this module, which reads its pages from the git history.
_READS_FORMER_PAGES = "tests/support/former_release.py"


class Inputs:
    """A snapshot of the files that git tracks, or would track, in the current directory."""

    def __init__(self) -> None:
        command = "git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"
        listed = subprocess.check_output(command, text=True).split("\0")
        names = [each for each in listed if not each.startswith("tests/runner/weights/")]
        self._times = {name: _read_time(name) for name in names if Path(name).is_file()}
        self._contents = {name: Path(name).read_bytes() for name in self._times}
        self._digests = {k: hashlib.sha256(v).hexdigest() for k, v in self._contents.items()}
        self._pages = {name for name in self._times if _is_page(name)}
        self._modules = {name for name in self._times if _is_module(name)}
        self._importable = {_get_module_name(name): name for name in sorted(self._modules)}
        self._directories = {name.rpartition("/")[0] for name in self._modules}
        self._product = self._times.keys() - self._pages - self._modules
        self._list_references = cache(lambda name: set(self._find_references(name)))

    def compute_key(self, part: Part) -> str:
        lines = [f"{name} {self._digests[name]}" for name in sorted(self.list_files(part))]
        return hashlib.sha256("\n".join([part.command, *part.paths, *lines]).encode()).hexdigest()

    def has_changed(self, part: Part) -> bool:
        """Return True if an input of the part has been written since the snapshot."""
        return any(_read_time(name) != self._times[name] for name in self.list_files(part))

    def list_files(self, part: Part) -> set[str]:
        if part.tier == _READS_EVERYTHING:
            return set(self._times)
        prefixes = tuple(f"{path}/" for path in part.paths)
        found = {name for name in self._modules if f"{name}/".startswith(prefixes)}
        parents = {parent for name in found for parent in PurePath(name).parents}
        found |= {
            str(each / name) for each in parents for name in _IMPLICIT_MODULES
        } & self._modules
        unread = list(found)
        while unread:
            new = self._list_references(unread.pop()) - found
            found |= new
            unread += new - self._pages
        return found | self._product

    def _find_references(self, name: str) -> Iterator[str]:
        try:
            nodes = list(ast.walk(ast.parse(self._contents[name])))
        except SyntaxError:  # pytest will report it.
            return
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Import):
                for alias in node.names:
                    yield from self._find_modules(alias.name)
            elif isinstance(node, ast.ImportFrom):
                for alias in node.names:
                    yield from self._find_modules(f"{node.module}.{alias.name}")
            elif isinstance(node, ast.Constant) and node not in docstrings:
                yield from self._find_mentions(str(node.value), name)

    def _find_modules(self, dotted_name: str) -> Iterator[str]:
        """Yield the files that an import of this name executes, or `python -m`."""
        words = [*dotted_name.split("."), "__main__"]
        prefixes = (".".join(words[: count + 1]) for count in range(len(words)))
        yield from filter(None, map(self._importable.get, prefixes))

    def _find_mentions(self, text: str, source: str) -> Iterator[str]:
        """Yield the files that a string in the module ``source`` may name."""
        parent = source.rpartition("/")[0]
        if "/" in parent and (directory := f"{parent}/{text}") in self._directories:
            yield from (each for each in self._modules if each.startswith(f"{directory}/"))
        for module, names in re.findall(r"from (\S+) import (.*)", text):  # A script.
            text += "".join(f" {module}.{each}" for each in re.findall(r"\w+", names))
        for word in re.findall(r"[\w/-]*(?:\.\w+)+", text):
            yield from self._find_modules(word)
            if word.endswith(".py"):
                yield from (each for each in self._modules if f"/{each}".endswith(f"/{word}"))
            elif word.endswith(".md") and source != _READS_FORMER_PAGES:
                # A bare suffix, which ends a pattern or an f-string, matches all pages.
                yield from {word} & self._pages or (p for p in self._pages if p.endswith(word))


def _is_page(name: str) -> bool:
    return name.endswith(".md") or name.startswith("docs/")


def _is_module(name: str) -> bool:
    return name.startswith(_MODULE_ROOTS) and name.endswith(".py")


def _get_module_name(name: str) -> str:
    return ".".join(PurePath(name).with_suffix("").parts[1:]).removesuffix(".__init__")


def _read_time(name: str) -> int | None:
    path = Path(name)
    return path.stat().st_mtime_ns if path.exists() else None
