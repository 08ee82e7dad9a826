"""The node, the client and the plugins import only what they need, to save memory and time."""

import json
import subprocess
import sys

import pytest

STANDARD_AND_OURS = sys.stdlib_module_names | {"meshnet"}
LIST_MODULES = """
import json, sys
before = set(sys.modules)
import {module}
print(json.dumps(sorted({{name.partition(".")[0] for name in set(sys.modules) - before}})))
"""


def loaded_by(module: str) -> set[str]:
    """Return the third-party packages that importing ``module`` loads, except C helpers."""
    done = subprocess.run(
        [sys.executable, "-c", LIST_MODULES.format(module=module)],
        capture_output=True,
        text=True,
        check=True,
    )
    names: list[str] = json.loads(done.stdout)
    # msgspec imports typing_extensions only where that is installed, as it is for the linters.
    ignored = STANDARD_AND_OURS | {"typing_extensions"}
    return {name for name in names if name not in ignored and not name.startswith("_")}


def test_node_imports_only_its_declared_dependencies() -> None:
    allowed = {"attr", "attrs", "msgspec", "nacl", "uvloop", "cython_runtime"}
    assert loaded_by("meshnet.node.__main__") <= allowed


def test_node_imports_no_fast_path_driver_until_it_opens_one() -> None:
    code = "import sys, meshnet.node.run, meshnet.features.fastpath.backends; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", code], text=True).split())
    prefixes = ("meshnet.ovs.", "meshnet.vxlan", "meshnet.tap.bridge")
    assert {name for name in loaded if name.startswith(prefixes)} == {"meshnet.ovs.stale_tunnels"}


def test_node_without_an_owner_imports_no_roster_module() -> None:
    code = """
import asyncio, sys, meshnet.node.run, meshnet.features.metrics.table
from meshnet import Mesh, MeshConfig

async def report():
    async with Mesh(MeshConfig(listen="127.0.0.1:0")) as mesh:
        mesh.report()

meshnet.features.load()
asyncio.run(report())
print(*sys.modules)
"""
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert [name for name in loaded if "roster" in name or ".members." in name] == []


@pytest.mark.parametrize("module", ["meshnet", "meshnet.client"])
def test_package_and_client_import_only_the_standard_library(module: str) -> None:
    assert loaded_by(module) == set()


@pytest.mark.parametrize("module", ["cni.handlers", "netavark.plugin"])
def test_plugins_import_no_library_but_msgspec(module: str) -> None:
    """The CNI plugin's copy on a Kubernetes host has no other."""
    assert loaded_by(f"meshnet.features.{module}") == {"msgspec"}


def test_plugin_imports_neither_ssl_nor_email() -> None:
    """These modules would add a quarter to the plugin's start-up time."""
    code = "import sys, meshnet.features.cni.handlers; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert {"ssl", "email"} & set(done.stdout.split()) == set()


def test_the_client_needs_no_event_loop() -> None:
    done = subprocess.run(
        [sys.executable, "-c", "import sys, meshnet.client; print('asyncio' in sys.modules)"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.strip() == "False"


def test_firewall_and_helper_processes_do_not_import_shutil() -> None:
    """shutil loads three compression libraries, which cost 0.7 MiB."""
    modules = "meshnet.node.run, meshnet.features.firewall.service, meshnet.features.attach.ports"
    modules += ", meshnet.aio.process.helper"
    code = f"import sys, {modules}; sys.exit('shutil' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.parametrize(
    ("module", "costly"),
    [
        ("meshnet.features.policy.enforcer.server", "hashlib"),
        ("meshnet.features.policy.enforcer.server", "meshnet.ports"),
        ("meshnet.features.kubernetes.policy.source", "meshnet.client"),
        ("meshnet.aio.channel", "meshnet.crdt.orset"),
        ("meshnet.features.kubernetes.api.helper", "logging"),
        ("meshnet.features.metrics.exposition", "http.client"),
    ],
)
def test_process_of_a_pod_does_not_import_a_costly_module(module: str, costly: str) -> None:
    code = f"import sys, {module}; sys.exit({costly!r} in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_command_line_loads_no_event_loop() -> None:
    """asyncio and ssl would add a seventh to the start-up time of every command."""
    code = "import sys, meshnet.__main__; sys.exit('asyncio' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
