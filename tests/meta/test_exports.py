"""Users, type checkers and `dir()` see the same lazily loaded public names."""

import ast
import importlib
import subprocess
import sys
from types import ModuleType

import pytest

import meshnet
import meshnet.crdt
import meshnet.ovs
import meshnet.tap
import meshnet.vxlan
import meshnet.wire
from support.examples import get_docstring_program
from support.tree import PACKAGE

LAZY_LAYERS = [meshnet.wire, meshnet.crdt, meshnet.tap, meshnet.ovs]
HEAVY = {"asyncio", "attr", "attrs", "nacl", "ssl", "socket", "uvloop", "click", "rich", "pytun"}


def names_for_type_checkers(folder: str = ".") -> dict[str, tuple[str, str]]:
    """Map each public name to (module, attribute), from the ``if TYPE_CHECKING`` block."""
    tree = ast.parse((PACKAGE / folder / "__init__.py").read_text(encoding="utf-8"))
    [block] = [
        node
        for node in tree.body
        if isinstance(node, ast.If)
        and isinstance(node.test, ast.Name)
        and node.test.id == "TYPE_CHECKING"
    ]
    found = {}
    for node in block.body:
        assert isinstance(node, ast.ImportFrom)
        assert node.module is not None
        for alias in node.names:
            assert alias.asname == alias.name, "mypy sees only `X as X` as a re-export"
            found[alias.name] = (node.module, alias.name)
    return found


def test_type_checkers_and_users_see_the_same_names() -> None:
    assert set(names_for_type_checkers()) | {"__version__"} == set(meshnet.__all__)
    assert dir(meshnet) == sorted(meshnet.__all__)
    assert len(set(meshnet.__all__)) == len(meshnet.__all__)


@pytest.mark.parametrize(("name", "home"), names_for_type_checkers().items())
def test_public_name_resolves_as_type_checkers_expect(name: str, home: tuple[str, str]) -> None:
    module, attribute = home
    value = getattr(meshnet, name)
    if isinstance(value, ModuleType):
        assert value is importlib.import_module(f"{module}.{attribute}")
    else:
        assert value is getattr(importlib.import_module(module), attribute)


@pytest.mark.parametrize("package", LAZY_LAYERS)
def test_type_checkers_and_users_see_the_same_names_in_a_layer(package: ModuleType) -> None:
    homes = names_for_type_checkers(package.__name__.removeprefix("meshnet."))
    for name, (module, attribute) in homes.items():
        assert getattr(package, name) is getattr(importlib.import_module(module), attribute)
    assert set(homes) | (vars(package).keys() & package.__all__) == set(package.__all__)
    assert dir(package) == sorted(package.__all__)


@pytest.mark.parametrize("package", LAZY_LAYERS)
def test_importing_a_layer_loads_none_of_its_exports(package: ModuleType) -> None:
    """Otherwise the node would load all of them with any one module of the layer."""
    code = f"import sys, {package.__name__}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    ours = {name for name in loaded if name.startswith("meshnet.")}
    expected = {package.__name__, "meshnet._util", "meshnet._util.exports"}
    if package.__name__ in ("meshnet.ovs", "meshnet.tap"):  # These check that the system is Linux.
        expected |= {"meshnet._platform", "meshnet.errors"}
    assert ours == expected


@pytest.mark.slow
@pytest.mark.parametrize("package", [*LAZY_LAYERS, meshnet.vxlan])
def test_layer_works_without_the_runtime_and_the_node(package: ModuleType) -> None:
    code = f"import sys; from {package.__name__} import *; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"meshnet.aio.mesh", "meshnet.features", "meshnet.node"} & set(loaded) == set()


@pytest.mark.parametrize("package", [meshnet.wire, meshnet.crdt])
def test_program_in_the_docstring_of_a_layer_runs(package: ModuleType) -> None:
    """The other layers need root: see tests/netns/library/test_layers.py."""
    exec(get_docstring_program(package), {})


@pytest.mark.parametrize("package", [meshnet, *LAZY_LAYERS])
def test_an_unknown_name_is_an_attribute_error(package: ModuleType) -> None:
    with pytest.raises(AttributeError, match="no_such_name"):
        package.no_such_name  # noqa: B018


def test_package_has_the_py_typed_marker() -> None:
    assert (PACKAGE / "py.typed").is_file()


def test_import_meshnet_alone_loads_nothing_heavy() -> None:
    done = subprocess.run(
        [sys.executable, "-c", "import sys, meshnet; print(*sorted(sys.modules))"],
        capture_output=True,
        text=True,
        check=True,
    )
    loaded = {name.partition(".")[0] for name in done.stdout.split()}
    assert "meshnet" in loaded
    assert loaded & HEAVY == set()
    assert [name for name in done.stdout.split() if name.startswith("meshnet.")] == []
