"""Support for the parameter names that release 0.1 had in this package.

Each module ends with aliases for its former functions and classes. New code must not use them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

T = TypeVar("T")


def rename_keys(keywords: Mapping[str, Any], **new_by_former: str) -> dict[str, Any]:
    """Return keyword arguments with each former name replaced by the current one."""
    return {new_by_former.get(name, name): value for name, value in keywords.items()}


def accept_former_keywords(function: Callable[..., T], **new_by_former: str) -> Callable[..., T]:
    """Return a function that calls ``function``, and also accepts its former parameter names."""
    return lambda *given, **named: function(*given, **rename_keys(named, **new_by_former))
