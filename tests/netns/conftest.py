"""The `netns` marker, the tier's skip conditions, and shared fixtures."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from meshnet.cli.lab.mesh import LabMesh
from netns.fixtures.attaching import Site
from netns.fixtures.bare_host import BareHost
from netns.fixtures.containers import BRIDGE
from netns.fixtures.tools import PASSWORD, find_skip_reason, running_mesh

_HERE = Path(__file__).parent


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    netns_items = [item for item in items if item.path.is_relative_to(_HERE)]
    reason = find_skip_reason() if netns_items else None
    for item in netns_items:
        item.add_marker(pytest.mark.netns)
        if reason is not None:
            item.add_marker(pytest.mark.skip(reason=f"not on this machine: {reason}"))


@pytest.fixture(scope="module")
def mesh() -> Iterator[LabMesh]:
    """Run a password-protected full mesh of three hosts on an IPv4 underlay with MTU 1500."""
    with running_mesh(password=PASSWORD) as running:
        yield running


@pytest.fixture(scope="module")
def bridged() -> Iterator[LabMesh]:
    """Run a full mesh of three hosts whose nodes have each created a bridge."""
    with running_mesh(options=("--bridge", BRIDGE)) as running:
        yield running


@pytest.fixture
def own_mesh() -> Iterator[LabMesh]:
    """Run a mesh for one test, which may modify it permanently."""
    with running_mesh() as running:
        yield running


@pytest.fixture(scope="module")
def podman_socket(tmp_path_factory):
    """Point the nodes at a private socket, so that they never query this machine's podman."""
    path = tmp_path_factory.mktemp("p") / "podman.sock"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CONTAINER_HOST", f"unix://{path}")
        yield path


@pytest.fixture
def scratch() -> Iterator[Path]:
    """Create a temporary directory with a short path, as Unix socket paths are limited to 107
    bytes."""
    with tempfile.TemporaryDirectory(prefix="netns-") as directory:
        yield Path(directory)


@pytest.fixture
def site(scratch: Path) -> Iterator[Site]:
    with Site(scratch) as new_site:
        yield new_site


@pytest.fixture
def bare_hosts(scratch: Path) -> Iterator[list[BareHost]]:
    """Create two hosts on which a test can run `meshnet install`."""
    with Site(scratch, 2) as new_site:
        yield [new_site.bare_host(number) for number in (1, 2)]
