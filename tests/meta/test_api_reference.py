"""The API reference (`make docs`) has what the pages show, and describes each name."""

import importlib
import inspect
import os
import re
import subprocess
import sys
from functools import cached_property

import pytest

from support.public_api import PublicApi
from support.tree import ROOT

# How pdoc starts a module's member, a class's own member and an inherited one.
ENTRY = re.compile(r'<(?:section|dd|div(?= id="[\w.]+" class="classattr")) id="([\w.]+)"')


@pytest.fixture(scope="module")
def entries(tmp_path_factory) -> dict[tuple[str, str], str]:
    """Build the reference, and return the HTML of each entry by its module and qualified name."""
    directory = tmp_path_factory.mktemp("api")
    command = [sys.executable, ROOT / "tools/api_reference/build.py", directory]
    # Without Node.js on the PATH, pdoc saves the time of precompiling its search index.
    environment = os.environ | {"PYTHONPATH": str(ROOT / "tests"), "PATH": str(directory)}
    subprocess.run(command, env=environment, check=True)
    found = {}
    for page in directory.rglob("*.html"):
        module = ".".join(page.relative_to(directory).with_suffix("").parts)
        _, *parts = ENTRY.split(page.read_text(encoding="utf-8").partition("</main>")[0])
        for name, html in zip(parts[::2], parts[1::2], strict=True):
            found[module, name] = html
    return found


def needs_docstring(module: str, qualified_name: str) -> bool:
    """Return False for a field, which its class describes."""
    name, _, member = qualified_name.partition(".")
    if not member:
        return True
    value = getattr(importlib.import_module(module), name)
    value = inspect.getattr_static(value, member, None)
    kinds = property | cached_property | classmethod | staticmethod
    return member != "__init__" and (inspect.isfunction(value) or isinstance(value, kinds))


# One test checks everything, because each xdist worker would build the reference again.
@pytest.mark.slow
def test_reference_describes_the_public_names(entries):
    listed = {f"{module}.{name}" for module, name in entries}
    api = PublicApi(ROOT, includes_types=True)
    # `Mesh` creates these objects, so a program never imports their classes.
    handles = {"meshnet.Mesh.troubles", "meshnet.Mesh.psk_cache"}
    assert api.handles <= handles, "export the types of these members from meshnet.types"
    assert {name for name in listed if not name.endswith(".__init__")} == {
        name
        for name in api.names.keys() - api.modules
        if not name.endswith("__") and name.rpartition(".")[0] not in handles
    }
    assert {"meshnet.Mesh.ask", "meshnet.types.Backend.reason"} < listed
    assert "meshnet.types.Engine.connect" not in listed

    undocumented = [
        f"{module}.{name}"
        for (module, name), html in entries.items()
        if 'class="attr ' in html  # An inherited member is only a link to its base class.
        and 'class="docstring"' not in html
        and needs_docstring(module, name)
    ]
    assert not undocumented, "\n".join(undocumented)

    mesh = [name for module, name in entries if module == "meshnet" and name.startswith("Mesh.")]
    applications = [mesh.index(f"Mesh.{name}") for name in ("channel", "ask", "events", "report")]
    plumbing = [mesh.index(f"Mesh.{name}") for name in ("use_workers", "socket_mark")]
    assert max(applications) < min(plumbing)
