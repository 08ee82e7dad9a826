"""The features' lazy references, which mypy and the import contracts cannot see, are valid."""

import ast
import inspect
import subprocess
import sys

import click
import pytest

from meshnet.feature import Lazy, LazyList
from meshnet.features import load
from support.tree import module_name, sources


def list_references():
    """Return each module with each reference that it passes to `Lazy` or `LazyList`."""
    return [
        (module_name(path), ast.literal_eval(argument))
        for path in sources("meshnet/features")
        if "Lazy" in (text := path.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("Lazy", "LazyList")
        for argument in node.args
    ]


REFERENCES = list_references()


def test_every_reference_names_a_function_or_a_command():
    assert ("meshnet.features.dns.lifecycle", "meshnet.features.dns.api:add_name") in REFERENCES
    assert [each for _, each in REFERENCES if not callable(Lazy(each).resolve())] == []


def test_no_reference_leaves_its_feature():
    def get_feature(name):
        return name.split(".")[:3]

    assert [each for each in REFERENCES if get_feature(each[0]) != get_feature(each[1])] == []


@pytest.mark.parametrize("feature", load(), ids=lambda feature: feature.name)
def test_declared_functions_accept_their_arguments(feature):
    for function, count in ((feature.run, 1), (feature.check, 1), (feature.around_reset, 0)):
        if isinstance(function, Lazy):
            inspect.signature(function.resolve()).bind(*range(count))
    commands = feature.commands() if feature.commands else ()
    assert [each for each in commands if not isinstance(each, click.Command)] == []


def test_loading_the_features_imports_no_referenced_module():
    code = "import sys, meshnet.features; meshnet.features.load(); print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    assert loaded & {reference.partition(":")[0] for _, reference in REFERENCES} == set()


def test_a_broken_reference_fails_only_when_it_is_called():
    function, commands = Lazy("meshnet.feature:missing"), LazyList("meshnet.missing:command")
    with pytest.raises(AttributeError):
        function()
    with pytest.raises(ModuleNotFoundError):
        commands()
