"""Counts reachable objects, to detect memory leaks of any object type."""

import gc
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

_CODE = (type, ModuleType, FunctionType, BuiltinFunctionType, MethodType)


def count_reachable_objects(root: Any) -> int:
    """Count the objects reachable from ``root``, without following classes, modules or
    functions."""
    return len(collect_reachable_ids(root))


def collect_reachable_ids(root: Any) -> set[int]:
    """Return the `id` of each object reachable from ``root``, without following code objects."""
    seen: set[int] = set()
    stack = [root]
    while stack:
        obj = stack.pop()
        if id(obj) not in seen and not isinstance(obj, _CODE):
            seen.add(id(obj))
            stack.extend(gc.get_referents(obj))
    return seen
