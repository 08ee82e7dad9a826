"""Each feature's interface module provides the names that it declares, and states its needs."""

import ast
import re
from importlib import import_module

import pytest

from meshnet.features import BUILT_IN
from support.tree import PACKAGE, sources


@pytest.mark.parametrize("feature", BUILT_IN)
def test_lazy_names_resolve_as_type_checkers_expect(feature):
    interface = import_module(f"meshnet.features.{feature}")
    tree = ast.parse((PACKAGE / "features" / feature / "__init__.py").read_text(encoding="utf-8"))
    for node in ast.walk(tree):
        for alias in node.names if isinstance(node, ast.ImportFrom) else ():
            if alias.asname == alias.name:
                expected = getattr(import_module(node.module), alias.name)
                assert getattr(interface, alias.name) is expected


@pytest.mark.parametrize("feature", BUILT_IN)
def test_docstring_names_the_features_that_the_package_imports(feature):
    imported = set()
    for path in sources(f"meshnet/features/{feature}"):
        text = path.read_text(encoding="utf-8")
        for names in re.findall(r"from meshnet\.features(?:\.| import )(\w+(?:, \w+)*)", text):
            imported.update(names.split(", "))
    needs = import_module(f"meshnet.features.{feature}").__doc__.split("Needs:")[1]
    assert set(re.findall(r"`(\w+)`", needs)) == imported & set(BUILT_IN) - {feature}


def test_only_attach_uses_the_collaborators_of_the_port_table():
    """Import contracts cannot see an access through an attribute."""
    inside = re.compile(r"\b_?ports\.(mesh|service|endpoints|store|firewall|hooks|attached)\b")
    others = set(sources("meshnet/features")) - set(sources("meshnet/features/attach"))
    assert others
    assert [path for path in others if inside.search(path.read_text(encoding="utf-8"))] == []
