"""A peer without a secret listens only on loopback, unless it has `open`."""

import asyncio
import subprocess
from unittest import mock

import attrs
import pytest

import meshnet
from meshnet import FileState, Mesh, MeshConfig, sync
from meshnet.aio.members.commands import generate_recovery_key
from meshnet.errors import ConfigError
from meshnet.features.programs import calls
from meshnet.features.programs.commands import EXIT_NOT_JOINED, run
from meshnet.node.reload import Reloader
from meshnet.settings.options import EXIT_USAGE, parse_options
from meshnet.wire.tokens import parse_owner
from support import node_process
from support.configured_node import ConfiguredNode
from support.samples import PSK

WILDCARD = ":0"


def start_and_stop(config, state=None):
    with sync.Mesh(config, state=state) as mesh:
        return mesh.call(lambda mesh: mesh.report()["open"])


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"peers": ["127.0.0.1:1"]},
        {"also_accept": [PSK]},
        *({"listen": each} for each in (WILDCARD, "0.0.0.0:0", "[::]:0", "192.0.2.1", "host-a")),
    ],
    ids=str,
)
def test_program_without_a_secret_fails_before_it_opens_a_socket(settings, monkeypatch):
    monkeypatch.setattr("meshnet.aio.mesh.listen", mock.Mock(side_effect=AssertionError))
    monkeypatch.setattr(calls, "start_peer", mock.Mock(side_effect=AssertionError))
    config = MeshConfig(**settings)
    with pytest.raises(ConfigError):
        asyncio.run(Mesh(config).start())
    with pytest.raises(ConfigError):
        sync.Mesh(config)
    with pytest.raises(ConfigError):
        asyncio.run(meshnet.join(config).__aenter__())


@pytest.mark.parametrize("listen", ["127.0.0.1:0", "127.0.0.2:0", "localhost:0"])
def test_loopback_needs_no_secret(listen):
    assert start_and_stop(MeshConfig(listen=listen))


def test_open_permits_any_address_but_does_not_disable_a_secret():
    assert start_and_stop(MeshConfig(listen=WILDCARD, open=True))
    assert not start_and_stop(MeshConfig(listen=WILDCARD, open=True, psk=PSK))


def test_state_of_a_locked_mesh_needs_no_secret(tmp_path):
    with FileState(tmp_path) as state:
        state.keep_owner(parse_owner(generate_recovery_key().owner))
        assert not start_and_stop(MeshConfig(listen=WILDCARD), state)


def test_reload_removes_the_last_secret_only_with_open(caplog):
    config = parse_options(["--no-tap", "--listen", WILDCARD], {})
    secured = attrs.evolve(config.mesh, psk=PSK)

    async def reload(mesh, **settings):
        new = config.replaced(mesh=attrs.evolve(config.mesh, **settings))
        return await Reloader(mesh, config, lambda: new).reload()

    async def test():
        async with Mesh(secured) as mesh:
            # Another address would take effect only at the next start.
            for listen in (WILDCARD, node_process.LOCAL):
                with pytest.raises(ConfigError):
                    await reload(mesh, listen=listen)
                assert mesh.config == secured
            assert [record.levelname for record in caplog.records] == ["ERROR", "ERROR"]
            assert (await reload(mesh, psk=PSK))["warnings"] == []
            assert len((await reload(mesh, psk=PSK, open=True))["warnings"]) == 1
            await reload(mesh, open=True)
            assert mesh.report()["open"]

    asyncio.run(test())


def test_run_with_an_empty_password_variable_starts_no_peer(monkeypatch):
    monkeypatch.setenv("MESHNET_PASSWORD", "")
    monkeypatch.setattr(calls, "start_peer", start_peer := mock.Mock(side_effect=OSError))
    for arguments, starts in ((["true"], 0), (["--open", "true"], 1)):
        with pytest.raises(SystemExit) as exited:
            run.main(arguments)
        assert (exited.value.code, start_peer.call_count) == (EXIT_NOT_JOINED, starts)


def test_node_with_an_empty_password_variable_creates_nothing(tmp_path):
    command = node_process.node_command(tmp_path, "--listen", WILDCARD)
    variables = node_process.environment() | {"MESHNET_PASSWORD": ""}
    done = subprocess.run(command, env=variables, capture_output=True, timeout=30, check=False)
    assert (done.returncode, list(tmp_path.iterdir())) == (EXIT_USAGE, [])
    assert b"--open" in done.stderr


@pytest.mark.slow
def test_takeover_without_a_secret_leaves_the_running_node_alone(tmp_path):
    with ConfiguredNode(tmp_path) as node:
        node.configure(listen=WILDCARD, open=True)
        asyncio.run(node.start())
        running = node.process
        node.configure(listen=WILDCARD)
        node.spawn("--take-over")
        assert node.process.wait(30) == EXIT_USAGE
        assert (running.poll(), node.client.report()["ready"]) == (None, True)
