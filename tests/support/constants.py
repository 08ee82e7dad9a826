"""Look up the constants that the documentation cites, in order to check their values."""

import functools
import importlib
import re

from support.tree import module_name, sources


@functools.cache
def _index_constants() -> dict[str, list[str]]:
    """Map the name of each module-level constant to the modules that define it."""
    modules: dict[str, list[str]] = {}
    for path in sources("meshnet"):
        text = path.read_text(encoding="utf-8")
        for name in re.findall(r"^([A-Z][A-Z0-9_]*)(?:: [^=\n]+)? = ", text, re.MULTILINE):
            modules.setdefault(name, []).append(module_name(path))
    return modules


def constant(name: str) -> int | float:
    """Return the value of the meshnet constant ``name``.

    An ambiguous name must be qualified by the end of its module path: ``replica.MAX_FRAGMENTS``.
    """
    qualifier, _, attribute = name.rpartition(".")
    values: dict[str, int | float] = {
        module: getattr(importlib.import_module(module), attribute)
        for module in _index_constants().get(attribute, [])
        if not qualifier or f".{module}".endswith(f".{qualifier}")
    }
    assert values, f"meshnet defines no constant {name}"
    assert len(set(values.values())) == 1, (
        f"{name} is ambiguous: {values}; qualify it with its module, as in module.{attribute}"
    )
    return next(iter(values.values()))


def is_value_of(text: str, name: str) -> bool:
    """Return True if the number in ``text`` equals the value of the constant ``name``."""
    value = constant(name)
    return value == type(value)(text)
