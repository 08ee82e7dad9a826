"""Lazy exports (PEP 562), so that importing one module of a package does not load its siblings."""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType


def import_lazily(
    package: str, names_by_module: Mapping[str, Sequence[str]]
) -> Callable[[str], object]:
    """Return a package's ``__getattr__``, which imports each name. A module may be relative."""

    @functools.cache
    def load(module: str) -> ModuleType:
        return importlib.import_module(module, package)

    def import_name(name: str) -> object:
        for module, names in names_by_module.items():
            if name in names:
                return getattr(load(module), name)
        raise AttributeError(f"module {package!r} has no attribute {name!r}")

    return import_name


def export_lazily(
    package: str, names_by_module: Mapping[str, Sequence[str]]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return a package's ``__getattr__`` and ``__dir__``, which import each name on first use."""
    return import_lazily(package, names_by_module), lambda: sorted(sys.modules[package].__all__)
