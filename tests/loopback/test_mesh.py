"""The public behaviour of `Mesh` over real sockets on loopback."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from ipaddress import IPv4Address
from typing import Any

import pytest

from meshnet import Mesh, MeshConfig
from meshnet.errors import (
    NO_PASSWORD_TEXT,
    CloseCode,
    ConfigError,
    ListenError,
    LocalProtocolError,
    TapError,
)
from meshnet.ids import PeerName
from meshnet.report import ConnectionReport
from meshnet.testing import MemoryPort, MemoryState
from meshnet.wire.ciphers import CipherId
from support import polling
from support.frames import receive_data
from support.prerequisites import require_ipv6_loopback

PSK = bytes(32)
BROADCAST = b"\xff" * 6
MAC = [bytes((2, 0, 0, 0, 0, number)) for number in range(4)]


def frame(dst: bytes, src: bytes, text: bytes) -> bytes:
    return dst + src + b"\x88\xb5" + text


@asynccontextmanager
async def meshes(
    count: int, **settings: object
) -> AsyncIterator[tuple[list[Mesh], list[MemoryPort]]]:
    """Run a full mesh of ``count`` peers, each configured with only the first one's address."""
    async with AsyncExitStack() as stack:
        peers: list[Mesh] = []
        ports: list[MemoryPort] = []
        for number in range(count):
            port = MemoryPort(f"port{number}")
            stack.callback(port.close)
            config = MeshConfig(
                nickname=f"n{number}",
                listen="127.0.0.1:0",
                psk=PSK,
                peers=[peers[0].address] if peers else [],
                **settings,  # type: ignore[arg-type]
            )
            peers.append(await stack.enter_async_context(Mesh(config, port)))
            ports.append(port)
        await asyncio.gather(*(mesh.wait_connected(count - 1) for mesh in peers))
        yield peers, ports


until = partial(polling.until, timeout_s=5.0)


def run(test: Callable[[], Awaitable[None]]) -> None:
    asyncio.run(asyncio.wait_for(test(), 30))


def find_connections(mesh: Mesh, **fields: object) -> list[ConnectionReport]:
    return [
        row
        for row in mesh.report()["connections"]
        if all(row[key] == value for key, value in fields.items())  # type: ignore[literal-required]
    ]


def test_broadcast_reaches_all_and_unicast_its_owner_only() -> None:
    async def test() -> None:
        async with meshes(3) as (_, ports):
            for sender in (0, 1):
                ports[sender].send(frame(BROADCAST, MAC[sender], b"to all"))
                for port in ports:
                    if port is not ports[sender]:
                        assert await port.receive() == frame(BROADCAST, MAC[sender], b"to all")
            ports[1].send(frame(MAC[0], MAC[1], b"to 0"))
            assert await ports[0].receive() == frame(MAC[0], MAC[1], b"to 0")
            ports[0].send(frame(MAC[1], MAC[0], b"to 1"))
            assert await ports[1].receive() == frame(MAC[1], MAC[0], b"to 1")
            with pytest.raises(TimeoutError):
                await ports[2].receive(timeout_s=0.2)

    run(test)


@pytest.mark.parametrize(
    ("cipher", "name"),
    [(CipherId.AEGIS_128L, "AEGIS-128L"), (CipherId.CHACHA20_POLY1305, "ChaCha20-Poly1305")],
)
def test_the_cipher_chosen_is_the_cipher_reported(cipher: CipherId, name: str) -> None:
    async def test() -> None:
        async with meshes(2, ciphers=(cipher,)) as (peers, ports):
            assert [row["cipher"] for row in peers[0].report()["connections"]] == [name]
            ports[0].send(frame(BROADCAST, MAC[0], b"sealed"))
            assert (await ports[1].receive()).endswith(b"sealed")

    run(test)


def test_link_is_not_routed_through_the_overlay() -> None:
    """This happens when a user configures the other host's overlay address as a peer."""

    async def test() -> None:
        config = MeshConfig(listen="127.0.0.1:0", psk=PSK)
        with closing(MemoryPort("mesh0")) as tap:
            async with Mesh(config) as there, Mesh(config, tap) as here:
                await refused(there, here)

    async def refused(there: Mesh, here: Mesh) -> None:
        here.set_own_addresses(MAC[0], [IPv4Address("127.0.0.1")], interface="mesh0")
        here.connect(there.address)

        def is_reported() -> bool:
            return "overlay address" in here.report()["connections"][0]["reason"]

        await until(is_reported)
        assert not there.connected_peers()
        # A bridge that contains the host's NIC legitimately has the links' source addresses.
        here.set_own_addresses(MAC[0], [IPv4Address("127.0.0.1")], interface="br0")
        here.connect(there.address)
        await here.wait_connected()

    run(test)


def test_ping_returns_the_rtt_or_none_without_a_session() -> None:
    async def test() -> None:
        async with meshes(2) as (peers, _):
            rtt_s = await peers[0].ping(peers[1].name)
            assert rtt_s is not None
            assert 0 < rtt_s < 1
            assert await peers[0].ping(peers[0].name) is None

    run(test)


def test_peer_disconnects_gracefully_and_reconnects_after_a_restart() -> None:
    async def test() -> None:
        port = MemoryPort()
        state = MemoryState()
        async with Mesh(MeshConfig(nickname="a", listen="127.0.0.1:0", psk=PSK), port) as stable:
            config = MeshConfig(nickname="b", listen="127.0.0.1:0", psk=PSK, peers=[stable.address])
            async with Mesh(config, state=state) as restarting:
                await stable.wait_connected()
                name = restarting.name
            await until(lambda: not stable.connected_peers())
            async with Mesh(config, state=state.next_life()) as back:
                await stable.wait_connected(timeout_s=3)
                assert back.name == name
                assert stable.connected_peers() == [name]
        port.close()

    run(test)


def test_rekeying_loses_no_frames(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("DEBUG", "meshnet")

    async def test() -> None:
        async with meshes(2, rekey_after_s=0.4) as (_, (one, other)):
            one.send(frame(BROADCAST, MAC[0], b"here I am"))
            await other.receive()
            rekeys: list[str] = []
            for number in range(1000):
                text = str(number).encode()
                other.send(frame(MAC[0], MAC[1], text))
                assert (await receive_data(one)).endswith(text)
                rekeys = [r.msg for r in caplog.records if "rekeyed" in r.msg]
                if len(rekeys) >= 6:
                    break
                await asyncio.sleep(0.005)
            assert len(rekeys) >= 6
            lost = [r for r in caplog.records if r.msg == "session lost"]
            assert lost == []

    run(test)


def get_dial_failure(ours: MeshConfig, theirs: MeshConfig) -> tuple[str, str]:
    """Dial a peer configured by ``theirs`` and return the failed connection's state and reason."""
    seen: list[tuple[str, str]] = []

    async def test() -> None:
        async with Mesh(theirs) as listener, Mesh(ours) as dialler:
            dialler.connect(listener.address)
            await until(lambda: bool(find_connections(dialler, state="failed")))
            row = dialler.report()["connections"][0]
            seen.append((row["state"], row["reason"]))
            assert not dialler.connected_peers()
            assert not listener.connected_peers()

    run(test)
    return seen[0]


def test_wrong_password_is_reported() -> None:
    state, reason = get_dial_failure(
        MeshConfig(listen="127.0.0.1:0", password="one"),
        MeshConfig(listen="127.0.0.1:0", password="other"),
    )
    assert (state, reason.split(" (")[0]) == ("failed", "wrong password")


def test_password_against_an_open_peer_is_a_wrong_password() -> None:
    _, reason = get_dial_failure(
        MeshConfig(listen="127.0.0.1:0", password="one"), MeshConfig(listen="127.0.0.1:0")
    )
    assert reason == CloseCode.WRONG_PASSWORD.text


def test_missing_password_is_reported() -> None:
    _, reason = get_dial_failure(
        MeshConfig(listen="127.0.0.1:0"), MeshConfig(listen="127.0.0.1:0", password="one")
    )
    assert reason == NO_PASSWORD_TEXT


def test_network_name_mismatch_is_reported() -> None:
    _, reason = get_dial_failure(
        MeshConfig(listen="127.0.0.1:0", psk=PSK, network="one"),
        MeshConfig(listen="127.0.0.1:0", psk=PSK, network="other"),
    )
    assert reason.startswith("other network")


def test_own_address_as_a_target_is_reported_and_not_retried() -> None:
    async def test() -> None:
        async with Mesh(MeshConfig(listen="127.0.0.1:0", psk=PSK)) as mesh:
            mesh.connect(mesh.address)
            await until(lambda: bool(find_connections(mesh, state="ourselves")))
            assert find_connections(mesh)[0]["reason"].startswith("own address")

    run(test)


def test_duplicate_identity_is_reported() -> None:
    async def test() -> None:
        disk, clone = (MemoryState(bytes(32)) for _ in range(2))
        settings = {"listen": "127.0.0.1:0", "psk": PSK}
        async with (
            Mesh(MeshConfig(**settings), state=disk) as one,  # type: ignore[arg-type]
            Mesh(MeshConfig(**settings), state=clone) as copy,  # type: ignore[arg-type]
        ):
            copy.connect(one.address)
            await until(lambda: bool(find_connections(copy, state="failed")))
            assert find_connections(copy)[0]["reason"].startswith("same identity on two hosts")

    run(test)


def test_refused_connection_is_retried_and_reported() -> None:
    async def test() -> None:
        async with Mesh(MeshConfig(listen="127.0.0.1:0", psk=PSK)) as mesh:
            mesh.connect("127.0.0.1:1")
            await until(lambda: bool(find_connections(mesh, state="retrying")))
            assert "refused" in find_connections(mesh)[0]["reason"].lower()

    run(test)


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
def test_port_in_use_raises_listen_error(kind: socket.SocketKind) -> None:
    async def test() -> None:
        with socket.socket(socket.AF_INET, kind) as user:
            user.bind(("127.0.0.1", 0))
            if kind is socket.SOCK_STREAM:
                user.listen()
            config = MeshConfig(listen=f"127.0.0.1:{user.getsockname()[1]}", psk=PSK)
            with pytest.raises(ListenError, match=r"in use.* --listen"):
                async with Mesh(config):
                    pass

    run(test)


def test_non_local_listen_address_raises_listen_error() -> None:
    async def test() -> None:
        with pytest.raises(ListenError, match=r"192\.0\.2\.77.* not local"):
            async with Mesh(MeshConfig(listen="192.0.2.77:0", psk=PSK)):
                pass

    run(test)


def test_closed_frame_port_fails_the_mesh_without_a_busy_loop() -> None:
    async def test() -> None:
        port = MemoryPort()
        async with Mesh(MeshConfig(listen="127.0.0.1:0", psk=PSK), port) as mesh:
            port.close_host()
            with pytest.raises(TapError, match="the host's side is closed"):
                await asyncio.wait_for(mesh.wait_failed(), 5)
            before = time.process_time()
            await asyncio.sleep(0.3)
            assert time.process_time() - before < 0.2
        port.close()

    run(test)


def test_stopped_mesh_rejects_calls() -> None:
    async def test() -> None:
        async with Mesh(MeshConfig(listen="127.0.0.1:0", psk=PSK)) as mesh:
            pass
        with pytest.raises(LocalProtocolError, match="not running"):
            mesh.connect("127.0.0.1:1")

    run(test)


def test_unstarted_mesh_rejects_calls() -> None:
    with pytest.raises(LocalProtocolError, match="async with Mesh"):
        Mesh().report()


def test_a_mesh_that_is_not_started_has_no_address() -> None:
    async def test() -> None:
        mesh = Mesh(MeshConfig(listen="127.0.0.1:0", psk=PSK))
        for _ in range(2):
            with pytest.raises(LocalProtocolError, match="not running"):
                _ = mesh.address
            async with mesh:
                assert mesh.address.startswith("127.0.0.1:")

    run(test)


def test_peer_methods_reject_a_nickname_and_a_str_payload() -> None:
    async def test() -> None:
        async with Mesh(MeshConfig(listen="127.0.0.1:0", psk=PSK)) as mesh:
            expected = "'host-b' .*`find_peers`"
            nickname: Any = "host-b"
            with pytest.raises(ConfigError, match=expected):
                await mesh.send(nickname, "topic", b"")
            with pytest.raises(ConfigError, match=expected):
                await mesh.ping(nickname)
            with pytest.raises(ConfigError, match=expected):
                mesh.explain(nickname)
            text: Any = "hello"
            with pytest.raises(TypeError, match=r"'hello'.* bytes"):
                await mesh.send(PeerName(bytes(16)), "topic", text)

    run(test)


def test_a_password_and_a_psk_exclude_each_other() -> None:
    with pytest.raises(ConfigError, match="not both"):
        MeshConfig(password="x", psk=PSK)


def test_open_network_is_flagged_in_the_report() -> None:
    async def test() -> None:
        async with Mesh(MeshConfig(listen="127.0.0.1:0")) as mesh:
            assert mesh.report()["open"]

    run(test)


def test_meshes_over_ipv6_loopback() -> None:
    require_ipv6_loopback()

    async def test() -> None:
        async with Mesh(MeshConfig(listen="[::1]:0", psk=PSK)) as one:
            config = MeshConfig(listen="[::1]:0", psk=PSK, peers=[one.address])
            async with Mesh(config) as other:
                await asyncio.gather(one.wait_connected(), other.wait_connected())
                assert one.address.startswith("[::1]:")

    run(test)
