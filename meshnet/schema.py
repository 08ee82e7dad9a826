"""Validates decoded JSON against the field annotations of a `Value` class.

class NewNotice(Value):
    text: str
    keep_s: float = 3600.0
    about: tuple[str, ...] = ()

Supported types are str, int, float, bool, list, tuple, ``dict[str, ...]``, `Literal`, nested
`Value` classes, an optional of any of these, and `Any`.
"""

from __future__ import annotations

import inspect
import json
import math
import types
from collections.abc import Iterable
from functools import cache
from typing import Any, Literal, Union, get_args, get_origin

from meshnet.values import Value

MAX_STRINGS = 4096
"""The limit on a list of strings, such as names or addresses, each of which a handler processes."""
_MAX_SHOWN = 60
_TYPE_NAMES = {str: "a string", int: "an integer", float: "a number", bool: "true or false"}


class ValidationError(ValueError):
    """A JSON value does not match its schema. The message names the field and expected type."""


@cache
def get_annotations(kind: type[Value]) -> dict[str, Any]:
    """Return the types of the fields of ``kind``, by name."""
    return inspect.get_annotations(kind, eval_str=True)


def parse_value[ValueT: Value](kind: type[ValueT], data: Any, where: str = "") -> ValueT:
    """Convert decoded JSON at the path ``where`` to the type ``kind``. Raises ValidationError."""
    if not isinstance(data, dict):
        raise _build_type_error(kind, data, where or "the body")
    fields = get_annotations(kind)
    prefix = f"{where}." if where else ""
    for name in data:
        if name not in fields:
            raise build_unknown_error(prefix + name, fields)
    for name, annotation in fields.items():
        if name not in data and name not in kind._defaults:
            missing = f"{prefix}{name} is missing; it should be {_describe_type(annotation)}"
            raise ValidationError(missing)
    return kind(**{name: _convert(fields[name], data[name], prefix + name) for name in data})


def parse_known_fields[ValueT: Value](kind: type[ValueT], data: Any) -> ValueT:
    """Convert decoded JSON to the class ``kind``, ignoring unknown fields from other releases."""
    if isinstance(data, dict):
        data = {name: data[name] for name in kind.__match_args__ if name in data}
    return parse_value(kind, data)


def _convert(annotation: Any, data: Any, where: str) -> Any:
    """Convert decoded JSON to a field's annotated type. Raises ValidationError on a mismatch."""
    if annotation is Any or annotation is object:
        return data
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin in (Union, types.UnionType):
        if data is None and types.NoneType in inner:
            return None
        return _convert(strip_optional(annotation), data, where)
    if origin in (list, tuple) and isinstance(data, list):
        if inner[0] is str and len(data) > MAX_STRINGS:
            limit = f"the limit is {MAX_STRINGS}"
            raise ValidationError(f"{format_name(where)} has {len(data)} items: {limit}")
        return origin(_convert(inner[0], each, f"{where}[{at}]") for at, each in enumerate(data))
    if origin is dict and isinstance(data, dict):
        return {key: _convert(inner[1], each, f"{where}.{key}") for key, each in data.items()}
    if origin is Literal and isinstance(data, str) and data in inner:
        return data
    if isinstance(annotation, type) and issubclass(annotation, Value):
        return parse_value(annotation, data, where)
    if annotation is float and type(data) in (int, float):
        if _is_finite(data):
            return float(data)
    elif type(data) is annotation:
        if annotation is str and not _is_encodable(data):
            raise ValidationError(f"{format_name(where)} contains a lone surrogate")
        return data
    raise _build_type_error(annotation, data, where)


def strip_optional(annotation: Any) -> Any:
    """Return ``T`` for ``T | None``, and any other annotation unchanged."""
    if get_origin(annotation) in (Union, types.UnionType):
        [annotation] = [each for each in get_args(annotation) if each is not types.NoneType]
    return annotation


def _is_finite(number: float) -> bool:
    """Return False for a number that overflows a float, such as 1e999 or a 400-digit integer."""
    try:
        return math.isfinite(number)
    except OverflowError:
        return False


def _is_encodable(data: str) -> bool:
    """Return False if a string has a lone surrogate, which JSON allows but UTF-8 cannot encode."""
    try:
        data.encode()
    except UnicodeEncodeError:
        return False
    return True


def build_unknown_error(name: str, fields: Iterable[str]) -> ValidationError:
    """Build the error for a field that is not among ``fields``."""
    valid_names = ", ".join(fields) or "none"
    return ValidationError(f"unknown field {format_name(name)}; valid fields: {valid_names}")


def _build_type_error(annotation: Any, data: Any, where: str) -> ValidationError:
    if isinstance(data, list | dict):
        actual = "a list" if isinstance(data, list) else "an object"
    else:
        actual = json.dumps(data)[:_MAX_SHOWN]
    return ValidationError(
        f"{format_name(where)} should be {_describe_type(annotation)}, not {actual}"
    )


def _describe_type(annotation: Any) -> str:
    if annotation in _TYPE_NAMES:
        return _TYPE_NAMES[annotation]
    origin, inner = get_origin(annotation), get_args(annotation)
    if origin in (Union, types.UnionType):
        return " or ".join(
            "null" if each is types.NoneType else _describe_type(each) for each in inner
        )
    if origin is Literal:
        return "one of " + ", ".join(map(json.dumps, inner))
    if origin in (list, tuple):
        return f"a list, each {_describe_type(inner[0])}"
    return "an object"


def format_name(name: str) -> str:
    """Truncate and escape a client-supplied field name for a one-line message."""
    return name[:_MAX_SHOWN] if name.isidentifier() else json.dumps(name[:_MAX_SHOWN]).strip('"')
