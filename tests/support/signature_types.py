"""Find the classes that the signatures of the public API name."""

from __future__ import annotations

import ast
import importlib
import inspect
import sys
import typing
from collections.abc import Iterator
from functools import cache

from support.public_api import PUBLIC_MODULES, list_exports

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
SPECIAL_METHODS = {"__init__", "__call__", "__iter__", "__next__", "__aiter__", "__anext__"}
SPECIAL_METHODS |= {"__enter__", "__aenter__", "__await__", "__getitem__"}


@cache
def load_module(path: str) -> tuple[dict[str, list[Definition]], dict[str, object]]:
    """Return a module's definitions, and its namespace as a type checker sees it."""
    module = sys.modules[path]
    definitions, namespace = {}, dict(vars(module))
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, Definition):
            definitions.setdefault(node.name, []).append(node)
        elif isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING"):
            exec(compile(ast.Module(node.body, []), path, "exec"), namespace)
    return definitions, namespace


def iter_annotations(node: Definition) -> Iterator[tuple[str, ast.expr | None]]:
    """Yield the name and each annotation of a function, or of a class's public members."""
    if not isinstance(node, ast.ClassDef):
        yield node.name, node.returns
        for argument in ast.walk(node.args):
            if isinstance(argument, ast.arg) and argument.arg != "self":
                yield node.name, argument.annotation
        return
    for member in node.body:
        if isinstance(member, ast.AnnAssign) and member.target.id[0] != "_":
            yield member.target.id, member.annotation
        elif isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef) and (
            member.name[0] != "_" or member.name in SPECIAL_METHODS
        ):
            yield from iter_annotations(member)


def iter_classes(hint: object, namespace: dict[str, object]) -> Iterator[type]:
    """Yield meshnet's classes in a type hint, including those behind aliases."""
    if isinstance(hint, str | typing.ForwardRef):
        hint = eval(getattr(hint, "__forward_arg__", hint), namespace)
    origin = typing.get_origin(hint) or hint
    if origin is typing.Literal:
        return
    if inspect.isclass(origin) and origin.__module__.startswith("meshnet"):
        yield origin
    for argument in hint if isinstance(hint, list) else typing.get_args(hint):
        yield from iter_classes(argument, namespace)


def list_public_values() -> list[object]:
    """Return everything that has a public import path."""
    modules = map(importlib.import_module, PUBLIC_MODULES)
    return [getattr(module, name) for module in modules for name in list_exports(module)]


def iter_signature_classes(value: object) -> Iterator[tuple[str, type]]:
    """Yield each class in the signatures of a function or class, and the member that names it."""
    if not (inspect.isclass(value) or inspect.isfunction(value)):
        return
    for owner in value.__mro__ if inspect.isclass(value) else [value]:
        if owner.__module__.startswith("meshnet"):
            definitions, namespace = load_module(owner.__module__)
            for definition in definitions.get(owner.__name__, ()):
                for member, annotation in iter_annotations(definition):
                    hint = annotation and ast.unparse(annotation)
                    for cls in iter_classes(hint, namespace):
                        yield f"{value.__name__}.{member}", cls
