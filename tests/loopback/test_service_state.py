"""Stored services stay readable, and the library's documented example runs."""

import ast
import asyncio
import shutil
from ipaddress import ip_address, ip_network
from pathlib import Path

from meshnet import Addresses, FileState, Mesh, MeshConfig, Services
from meshnet.features.endpoints import ContainerStatus, Entry
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.features.services.backends.local import DrainStore
from meshnet.features.services.model import ServiceId
from meshnet.features.services.syntax import build_definition
from support.pages import page, python_blocks, section

STORED = Path(__file__).parent / "state_with_services"
CONFIG = MeshConfig(listen="127.0.0.1:0")


def open_stored_state(tmp_path: Path) -> FileState:
    directory = shutil.copytree(STORED, tmp_path / "state")
    (directory / "identity").chmod(0o600)  # git does not preserve the original mode.
    return FileState(directory)


def test_stored_services_stay_readable(tmp_path: Path) -> None:
    async def check(state: FileState) -> None:
        async with Mesh(CONFIG, state=state) as mesh, Addresses(mesh) as addresses:
            assert addresses.lookup("meshnet.service///web") == (ip_address("10.32.0.80"),)
            async with Endpoints(addresses) as endpoints, Services(endpoints) as services:
                db, web = services.list_services()
                assert list(services.troubles()) == []
        assert (web.id, web.vips) == (ServiceId("web"), (ip_address("10.32.0.80"),))
        assert web.definition == build_definition(
            "80:8080, 53/udp",
            select="label:tier=web",
            check="http:/up",
            affinity=True,
            prefer_local=True,
            publish="8000:80, 192.0.2.1:53:53/udp",
        )
        assert db.id == ServiceId("db", "shop", "backend")
        assert db.definition == build_definition("5432", is_declared=True)
        assert db.vips[0] in ip_network("10.32.5.0/24")

    with open_stored_state(tmp_path) as state:
        asyncio.run(asyncio.wait_for(check(state), 60))


def test_stored_drains_stay_readable(tmp_path: Path) -> None:
    drains, entry = DrainStore(), Entry("port/web-1", since=1_700_000_000)
    with open_stored_state(tmp_path) as state:
        drains.load(state, [entry.id])
    assert drains.is_drained(entry, ContainerStatus())
    assert not drains.is_drained(entry.replaced(since=entry.since + 1), ContainerStatus())


def test_the_example_in_the_library_guide_prints_a_vip() -> None:
    [block] = python_blocks(section(page("guides/layers.md"), "Manage services"))
    code, printed = compile(block, "page", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), []

    async def run() -> None:
        async with Mesh(CONFIG) as mesh:
            await eval(code, {"mesh": mesh, "print": lambda *values: printed.extend(values)})

    asyncio.run(asyncio.wait_for(run(), 60))
    assert printed[0] in ip_network("10.32.0.0/12")
