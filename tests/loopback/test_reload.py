"""Reloading settings on a running peer, including password rotation without frame loss."""

import asyncio
import logging
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from attrs import evolve
from click.testing import CliRunner

from meshnet import Mesh, MeshConfig
from meshnet.aio import engine_config
from meshnet.cli.commands import cli
from meshnet.errors import ConfigError
from meshnet.features import load
from meshnet.node.reload import Reloader
from meshnet.settings.options import NodeConfig
from meshnet.settings.setting import Setting
from meshnet.testing import MemoryPort
from meshnet.wire.identity import psk_of_key_text
from support.frames import receive_data
from support.matrix import deep_only
from support.settings import parse_options

OLD, NEW = b"\x01" * 32, b"\x02" * 32
BROADCAST, MAC = b"\xff" * 6, [bytes((2, 0, 0, 0, 0, number)) for number in range(3)]
REKEY_AFTER_S = 0.4


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 40))


def build_config(*secrets: bytes, **changes: object) -> MeshConfig:
    settings = {
        "listen": "127.0.0.1:0",
        "rekey_after_s": REKEY_AFTER_S,
        "psk": secrets[0],
        "also_accept": secrets[1:],
    }
    return MeshConfig(**(settings | changes))  # type: ignore[arg-type]


@asynccontextmanager
async def linked() -> AsyncIterator[tuple[list[Mesh], list[MemoryPort]]]:
    ports = [MemoryPort("one"), MemoryPort("other")]
    async with (
        Mesh(build_config(OLD), ports[0]) as one,
        Mesh(build_config(OLD, peers=[one.address]), ports[1]) as other,
    ):
        await asyncio.gather(one.wait_connected(), other.wait_connected())
        yield [one, other], ports
    for port in ports:
        port.close()


@deep_only
def test_passwords_are_rotated_without_losing_a_frame(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "meshnet")

    async def test() -> None:
        async with linked() as (meshes, (here, there)):
            here.send(BROADCAST + MAC[0] + b"\x88\xb5" + b"here")
            await there.receive()
            number = 0
            # On all peers: accept the new secret, then offer it, then drop the old one.
            for secrets in ((OLD, NEW), (NEW, OLD), (NEW,)):
                for mesh in meshes:
                    assert await mesh.reload(with_secrets(mesh.config, secrets)) == []
                    # Let the link and the session rekey between any two steps.
                    until = asyncio.get_running_loop().time() + 2 * REKEY_AFTER_S
                    while asyncio.get_running_loop().time() < until:
                        number += 1
                        frame = MAC[0] + MAC[1] + b"\x88\xb5" + str(number).encode()
                        there.send(frame)
                        assert await receive_data(here) == frame
                        await asyncio.sleep(0.01)
            messages = [record.msg for record in caplog.records]
            assert messages.count("session rekeyed") >= 12
            assert not {"session lost", "link lost", "link refused"} & set(messages)
            # A peer that has only the old secret is rejected.
            async with Mesh(build_config(OLD, peers=[meshes[0].address])) as late:
                async with asyncio.timeout(5):
                    while not any(r["state"] == "failed" for r in late.report()["connections"]):
                        await asyncio.sleep(0.01)
                assert "wrong password" in late.report()["connections"][0]["reason"]

    run(test)


def with_secrets(config: MeshConfig, secrets: tuple[bytes, ...]) -> MeshConfig:
    return evolve(config, psk=secrets[0], also_accept=secrets[1:])


def test_a_peer_that_kept_only_a_removed_password_loses_link_and_session() -> None:
    async def test() -> None:
        async with linked() as (meshes, _):
            await meshes[0].reload(with_secrets(meshes[0].config, (NEW,)))
            async with asyncio.timeout(10 * REKEY_AFTER_S):
                while meshes[0].connected_peers() or meshes[1].connected_peers():
                    await asyncio.sleep(0.01)

    run(test)


def test_unchanged_passwords_are_not_stretched_again(monkeypatch: pytest.MonkeyPatch) -> None:
    stretched: list[str] = []

    def counted(password: str, network: str) -> bytes:
        stretched.append(password)
        return password.encode().ljust(32)

    monkeypatch.setattr(engine_config, "psk_of_password", counted)

    async def test() -> None:
        config = MeshConfig(listen="127.0.0.1:0", password="a", also_accept=["b"])
        async with Mesh(config) as mesh:
            await mesh.reload(evolve(config, password="c", also_accept=("a", "b")))
            await mesh.reload(evolve(config, password="c", also_accept=()))
            await mesh.reload(evolve(config, password="a", also_accept=()))
        assert stretched == ["a", "b", "c", "a"]

    run(test)


def test_settings_that_need_a_restart_are_listed_and_not_applied() -> None:
    async def test() -> None:
        config = build_config(OLD, peers=["192.0.2.1:1"])
        async with Mesh(config) as mesh:
            changed = evolve(config, mtu=1400, network="other", peers=("192.0.2.2:1",))
            assert await mesh.reload(changed) == ["network", "mtu"]
            assert (mesh.config.mtu, mesh.config.network) == (config.mtu, config.network)

    run(test)


def test_omitted_peers_are_forgotten_and_new_ones_are_dialled() -> None:
    async def test() -> None:
        config = build_config(OLD, peers=["192.0.2.1:1", "192.0.2.3:6783"])
        async with Mesh(config) as mesh:
            # A target added at run time stays, and two spellings of one address are equal.
            mesh.connect("192.0.2.4:1")
            assert await mesh.reload(evolve(config, peers=("192.0.2.2:1", "192.0.2.3"))) == []
            dialled = [row["address"] for row in mesh.targets()]
            assert sorted(dialled) == ["192.0.2.2:1", "192.0.2.3:6783", "192.0.2.4:1"]
            assert await mesh.reload(evolve(config, peers=())) == []
            assert [row["address"] for row in mesh.targets()] == ["192.0.2.4:1"]

    run(test)


def test_link_to_an_omitted_peer_is_closed(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "meshnet")

    def lost() -> list[str]:
        return [vars(r)["reason"] for r in caplog.records if r.msg == "link lost"]

    async def test() -> None:
        async with Mesh(build_config(OLD, discovery=False)) as there:
            # Without discovery, only the configured target keeps the link open.
            config = build_config(OLD, peers=[there.address], discovery=False)
            async with Mesh(config) as here:
                await here.wait_connected()
                await here.reload(evolve(config, peers=()))
                async with asyncio.timeout(5):
                    while len(lost()) < 2:  # Both ends log the loss.
                        await asyncio.sleep(0.01)
                assert "forgotten" in lost()
                assert here.targets() == []

    run(test)


@pytest.mark.slow
def test_password_is_stretched_with_the_running_network_name() -> None:
    async def test() -> None:
        config = MeshConfig(listen="127.0.0.1:0", network="here", password="a")
        async with Mesh(config) as mesh:
            assert await mesh.reload(evolve(config, network="later", password="b")) == ["network"]
            peer = evolve(config, password="b", peers=(mesh.address,))
            async with Mesh(peer) as other:
                await other.wait_connected()

    run(test)


def test_advertised_addresses_are_reloaded() -> None:
    async def test() -> None:
        config = build_config(OLD)
        async with Mesh(config) as mesh:
            await mesh.reload(evolve(config, advertise=("192.0.2.7:7",)))
            assert mesh.report()["addresses"] == ["192.0.2.7:7"]
            await mesh.reload(config)
            assert mesh.report()["addresses"] == [mesh.address]

    run(test)


# Reloading in a node.


@pytest.fixture
def level() -> Iterator[None]:
    root = logging.getLogger()
    before = root.level
    yield
    root.setLevel(before)


@pytest.mark.usefixtures("level")
def test_node_reloads_its_configuration_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "meshnet.toml"

    def write(text: str) -> None:
        file.touch(mode=0o600)
        file.write_text(f'no-tap = true\nlisten = "127.0.0.1:0"\n{text}')

    def read() -> NodeConfig:
        return parse_options(["--config", str(file)], {})

    async def test() -> None:
        write('password = "a"\n')
        config = read()
        async with Mesh(config.mesh) as mesh:
            reloader = Reloader(mesh, config, read)
            write('password = ["b", "a"]\nlog-level = "warning"\napi = "/elsewhere"\nmtu = 1400\n')
            assert await reloader.reload() == {"unchanged": ["mtu", "api"], "warnings": []}
            assert mesh.config.secrets == ("b", "a")
            assert mesh.report()["secrets"] == 2
            assert logging.getLogger().level == logging.WARNING
            [warning] = [r for r in caplog.records if r.levelno == logging.WARNING]
            assert vars(warning)["reason"].endswith(": mtu, api")
            # Invalid settings change nothing and log one error.
            caplog.clear()
            write("mtu = 1\n")
            requested = asyncio.Event()
            reload_task = asyncio.ensure_future(reloader.reload_on_request(requested))
            requested.set()
            while not caplog.records:
                await asyncio.sleep(0.01)
            [error] = caplog.records
            assert error.levelno == logging.ERROR
            assert "mtu 1:" in vars(error)["reason"]
            assert mesh.config.secrets == ("b", "a")
            assert not mesh.config.is_open
            with pytest.raises(ConfigError):
                await reloader.reload()
            reload_task.cancel()
            # Removing the last password produces a warning.
            caplog.clear()
            write("")
            for _ in range(2):
                [open_warning] = (await reloader.reload())["warnings"]
                assert open_warning.startswith("the network is open")
            assert caplog.text.count("the network is open") == 1
            assert (mesh.report()["open"], mesh.report()["secrets"]) == (True, 0)

    run(test)


def test_settings_that_need_a_restart_are_listed_by_option_name() -> None:
    """Cover every setting that a running node cannot apply, including those of features."""
    limit = Setting("notices-limit", 100, "maximum number of notices")
    size = Setting("notices-size", 1, "maximum size of a notice", is_live=False)
    restart_only = {
        "LISTEN": "127.0.0.1:1",
        "NICKNAME": "x",
        "NETWORK": "x",
        "MTU": "1400",
        "NO_DISCOVERY": "1",
        "CONN_LIMIT": "9",
        "NO_MULTICAST_SNOOPING": "1",
        "DEGREE": "9",
        "PEER_LEASE": "7d",
        "OFFLOAD": "off",
        "CIPHER": "aegis-128l",
        "REKEY_AFTER": "1m",
        "TAP": "x",
        "BRIDGE": "y",
        "ADDRESS": "10.32.0.1/12",
        "STATE_DIR": "/x",
        "API": "/x",
        "STATUS_ADDR": ":1",
        "METRICS": ":1",
        "LOG_FORMAT": "json",
        "WORKERS": "2",
        "FASTPATH": "off",
        "FASTPATH_PORT": "7000",
        "NOTICES_SIZE": "2",
    }
    notices = SimpleNamespace(name="notices", settings=(limit, size), check=None)

    def load_all(names: Sequence[str]) -> list[Any]:
        return [*load(names), notices]

    live = {"NOTICES_LIMIT": "9", "PEERS": "192.0.2.1", "ADVERTISE": "192.0.2.2", "PASSWORD": "x"}

    def read() -> NodeConfig:
        values = restart_only | live
        environment = {f"MESHNET_{name}": value for name, value in values.items()}
        return parse_options([], environment, load=load_all)

    async def test() -> None:
        config = parse_options(["--listen", "127.0.0.1:0"], {}, load=load_all)
        async with Mesh(config.mesh) as mesh:
            reloader = Reloader(mesh, config, read)
            for _ in range(2):  # They stay pending across repeated reloads.
                named = (await reloader.reload())["unchanged"]
                assert {name.replace("-", "_").upper() for name in named} == set(restart_only)
            settings = reloader.config.settings
            assert (settings[limit], settings[size]) == (9, 1)

    run(test)


def test_unexpected_reload_exception_does_not_stop_the_node(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def read() -> NodeConfig:
        raise KeyError("injected failure")

    async def test() -> None:
        config = parse_options(["--listen", "127.0.0.1:0"], {})
        async with Mesh(config.mesh) as mesh:
            requested = asyncio.Event()
            reload_task = asyncio.ensure_future(
                Reloader(mesh, config, read).reload_on_request(requested)
            )
            for _ in range(2):
                caplog.clear()
                requested.set()
                while "reload failed" not in caplog.text:
                    assert not reload_task.done()
                    await asyncio.sleep(0.01)
            reload_task.cancel()

    run(test)


def test_genkey_creates_a_valid_key_and_never_overwrites(tmp_path: Path) -> None:
    path = tmp_path / "network.key"
    assert CliRunner().invoke(cli, ["genkey", str(path)]).exit_code == 0
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    text = path.read_text()
    assert parse_options(["--key-file", str(path)], {}).mesh.psk == psk_of_key_text(text)
    refused = CliRunner().invoke(cli, ["genkey", str(path)])
    assert isinstance(refused.exception, ConfigError)
    assert path.read_text() == text
    printed = CliRunner().invoke(cli, ["genkey"]).output
    assert psk_of_key_text(printed) != psk_of_key_text(text)
