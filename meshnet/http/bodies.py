"""Reads the JSON body and the query string of a request as a `Value`."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NoReturn

from msgspec import ValidationError, inspect

from meshnet.values import Value, build_unknown_error, describe_type, format_name, parse_value

_BOOLEANS = {"1": True, "true": True, "0": False, "false": False}


def read_parameters[ValueT: Value](
    kind: type[ValueT], values: Mapping[str, list[str]], body: bytes
) -> ValueT:
    """Parse a request's query and JSON body into ``kind``. Raises ValidationError.

    Unknown query parameters are ignored, because other layers read the same query.
    """
    fields = _describe_fields(kind)
    query = {name: _convert_query(fields[name], values[name]) for name in fields if name in values}
    data = _merge_body(query, body, needs_body=bool(fields) and not query)
    return parse_value(kind, data, allows_unknown=False)


def _merge_body(query: dict[str, Any], body: bytes, *, needs_body: bool) -> object:
    if not body.strip():
        return query
    try:
        data = json.loads(body, parse_constant=_reject_constant, object_pairs_hook=_build_object)
    except (ValueError, RecursionError) as error:
        if needs_body or _has_other_parameters(body, query):
            raise ValidationError(f"the body is not valid JSON: {error}") from None
        data = None
    if data is None and not needs_body:
        return query
    if isinstance(data, dict):
        for name in query.keys() & data.keys():
            if query[name] != data[name]:
                raise ValidationError(f"{name} differs between the query and the body; send one")
        data |= query
    return data


def _has_other_parameters(body: bytes, query: Mapping[str, object]) -> bool:
    """Return True if a non-JSON body is broken JSON, or a form with a field beyond the query's."""
    text = body.decode("latin-1").strip()
    names = (pair.partition("=")[0] for pair in text.split("&") if "=" in pair)
    return "{" in text or "[" in text or any(name not in query for name in names)


def check_query(kind: type[Value], values: Mapping[str, list[str]], blank: Sequence[str]) -> None:
    """Raise ValidationError for a query parameter that `read_parameters` would not apply."""
    fields = _describe_fields(kind)
    for name in (*values, *blank):
        if name not in fields:
            if name == "host" and name in blank:  # It selects this node.
                continue
            raise build_unknown_error(name, fields)
        is_list = isinstance(fields[name], inspect.CollectionType)
        if is_list and name in blank:  # An omitted list may stand for all items.
            raise ValidationError(f"{name} is empty; give it a value, or omit it")
        if not is_list and len(set(values.get(name, ()))) > 1:
            raise ValidationError(f"{name} takes one value, but the query has several")


def _build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    built = dict(pairs)
    for name, value in pairs:
        if value != built[name]:
            raise ValueError(f"{format_name(name)} has two different values")
    return built


def _reject_constant(word: str) -> NoReturn:
    raise ValueError(f"{word} is not a number")


def _describe_fields(kind: type[Value]) -> dict[str, inspect.Type]:
    """Return the type of each field by its name, and ``T`` for ``T | None``."""
    described = describe_type(kind)
    assert isinstance(described, inspect.StructType), "a Value is a struct"
    return {field.encode_name: _strip_optional(field.type) for field in described.fields}


def _strip_optional(kind: inspect.Type) -> inspect.Type:
    options = kind.types if isinstance(kind, inspect.UnionType) else (kind,)
    return next(each for each in options if not isinstance(each, inspect.NoneType))


def _convert_query(kind: inspect.Type, texts: list[str]) -> Any:
    """Convert query strings to the JSON form of their type; invalid ones stay strings."""
    text = texts[-1]
    with suppress(ValueError):
        match kind:
            case inspect.CollectionType():
                return [_convert_query(_strip_optional(kind.item_type), [each]) for each in texts]
            case inspect.BoolType():
                return _BOOLEANS.get(text.lower(), text)
            case inspect.IntType():
                return int(text)
            case inspect.FloatType():
                return float(text)
    return text
