"""The current code reads what the defining commits in docs/upgrades.md write."""

import asyncio
import subprocess
import sys
import tomllib
from ipaddress import ip_address, ip_network

import pytest
from loopback.test_backup import POLICY, apply, export, read_backup, run_with_node
from loopback.test_locked_mesh import until, with_site

from meshnet import Addresses, FileState
from meshnet.aio.members.persistence import RosterJournal
from meshnet.core.roster.rules import Roster
from meshnet.features.endpoints.endpoints import Endpoints
from meshnet.features.ipam.owner_map import OwnerMap
from meshnet.ids import ADDRESS_OWNERS
from meshnet.node.install import identity, paths
from support import format_writers
from support.format_writers import ALIASES, EPHEMERAL_HOST, LEFT_HOST, RELEASED_HOST
from support.former_release import environment_of_release, run_node

pytestmark = pytest.mark.slow

SERVICES = [
    {"name": "cache", "ports": ["2"], "address": "net:10.33.5.0/24", "select": ["tier=a"]},
    {"name": "db", "ports": ["1"], "address": "10.40.0.9", "project": "shop", "network": "back"},
    {"name": "shop", "ports": ["443"], "check": "https://db:8443/up", "check_timeout": "300ms"},
    {"name": "web", "ports": ["80"], "publish": ["8000:80"], "affinity": True},
    {"name": "zone", "ports": ["53:5353/udp"], "prefer_local": True},
]
NAMES = [{"name": "printer", "addresses": ["192.0.2.5", "2001:db8::5"]}]


def run_python(commit, *arguments):
    environment = environment_of_release(commit)
    subprocess.run([sys.executable, *arguments], env=environment, check=True, timeout=60)


def write_state(commit, name, directory):
    run_python(commit, format_writers.__file__, name, directory / "state")
    return directory / "state"


def parse_backup(texts):
    return {name: tomllib.loads(text) for name, text in texts.items()}


def test_machine_id(tmp_path, monkeypatch):
    monkeypatch.setattr(paths, "MACHINE_ID", tmp_path / "machine-id")
    paths.MACHINE_ID.write_text("first\n")
    monkeypatch.setattr(paths, "STATE_DIR", write_state("30a2d8ae", "machine_id", tmp_path))
    monkeypatch.setattr(paths, "IDENTITY", paths.STATE_DIR / "identity")
    assert not identity.has_moved()
    paths.MACHINE_ID.write_text("second\n")
    assert identity.has_moved()


def test_roster_marks(tmp_path):
    with FileState(write_state("a46e5183", "roster_marks", tmp_path)) as state:
        roster = Roster(state.owner, EPHEMERAL_HOST)
        asyncio.run(RosterJournal(state, roster).load())
    assert roster.ephemeral_members == {EPHEMERAL_HOST}
    assert roster.is_released(RELEASED_HOST)
    assert list(filter(roster.is_marked_left, roster.members)) == [LEFT_HOST]


@with_site
async def test_range_marker(site, tmp_path):
    with FileState(write_state("b1e70273", "range_marker", tmp_path)) as state:
        mesh = await site.start("host", state=state)
        owners = mesh.channel(ADDRESS_OWNERS.name, OwnerMap)
        await until(lambda: owners.value.is_configured(ip_network("10.200.0.0/24")))
        await mesh.stop()


@with_site
async def test_former_endpoints_and_aliases(site, tmp_path):
    with FileState(write_state("b252b32d", "former_endpoints", tmp_path)) as state:
        assert state.journal_of("former-aliases").records()
    with FileState(tmp_path / "state") as state:
        mesh = await site.join("host", await site.start_admin(), state=state)
        async with Addresses(mesh) as addresses, Endpoints(addresses) as endpoints:
            entry = endpoints.get("web")
        await mesh.stop()
    assert entry.addresses == (ip_address("192.0.2.5"),)
    assert (entry.names, entry.labels) == (ALIASES, (("a", "b"),))


def test_backup_files(tmp_path_factory):
    commit, directory = "440b4aca", tmp_path_factory.mktemp("b")
    api = directory / "api.sock"
    (directory / "meshnet.toml").write_text(
        f'state-dir = "{directory}/state"\napi = "{api}"\nlisten = "127.0.0.1:0"\nno-tap = true\n'
    )
    with run_node(environment_of_release(commit), directory) as (client, _):
        for route, body in (
            ("policy", {"content": POLICY}),
            ("services", {"services": SERVICES}),
            ("dns", {"names": NAMES}),
        ):
            client.call("POST", f"/v1/{route}/apply", body, timeout_s=60)
        run_python(commit, "-m", "meshnet", "export", "--api", api, directory / "backup")
    saved = read_backup(directory / "backup")
    assert all(saved.values())

    async def restore(site):
        await apply(site, **saved)
        assert parse_backup(await export(site)) == parse_backup(saved) | {"routes": {}}

    run_with_node(directory / "new", restore)
