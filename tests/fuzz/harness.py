"""Loads fuzz harnesses and their corpora."""

import hashlib
import importlib
import pkgutil
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from attrs import define

from fuzz import parsers

CORPUS = Path(__file__).parent / "corpus"


@define(frozen=True)
class Harness:
    """The fuzz harness of one parser, defined by a module in `fuzz.parsers`.

    ``invariant`` is the first line of the module's docstring. ``check`` accepts arbitrary bytes and
    fails if the invariant is violated. ``seeds`` yields inputs that exercise deep code paths.
    ``covers`` lists the code whose branch coverage is measured: whole modules, or ``module:Name``
    for a function or class in a module that also holds unrelated code.
    """

    name: str
    invariant: str
    covers: Sequence[str]
    check: Callable[[bytes], None]
    seeds: Callable[[], Iterable[bytes]]

    @property
    def directory(self) -> Path:
        return CORPUS / self.name

    def inputs(self) -> list[bytes]:
        """Return the seeds followed by the contents of the corpus files."""
        found = sorted(self.directory.iterdir()) if self.directory.is_dir() else []
        return [*self.seeds(), *(path.read_bytes() for path in found)]

    def save(self, data: bytes) -> Path:
        """Add ``data`` to the corpus in a file named after its SHA-1 hash."""
        self.directory.mkdir(parents=True, exist_ok=True)
        path = self.directory / hashlib.sha1(data).hexdigest()
        path.write_bytes(data)
        return path


def list_harnesses() -> list[str]:
    """Return the names of all harnesses without importing them."""
    return sorted(module.name for module in pkgutil.iter_modules(parsers.__path__))


def load(name: str) -> Harness:
    module = importlib.import_module(f"fuzz.parsers.{name}")
    invariant = (module.__doc__ or "").partition("\n")[0]
    return Harness(name, invariant, module.COVERS, module.check, module.seeds)
