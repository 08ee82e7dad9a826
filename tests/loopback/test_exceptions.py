"""Every meshnet exception is provoked with real bytes, files or sockets."""

import asyncio
import inspect
import re
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
from attrs import evolve

from meshnet import Mesh, MeshConfig, Overlay, errors
from meshnet.aio.net.sockets import listen
from meshnet.client import Client
from meshnet.core.switch.ethernet import DEFAULT_OVERLAY_MTU
from meshnet.errors import (
    ApiError,
    AuthenticationError,
    ConfigError,
    DeliveryError,
    FastPathError,
    JoinError,
    ListenError,
    LocalProtocolError,
    MembershipError,
    MeshError,
    PlatformError,
    PolicyError,
    RemoteProtocolError,
    StateError,
    TapError,
)
from meshnet.features.policy.native.policy_file import parse_file
from meshnet.linux.fastpath.kernel_path import KernelPath
from meshnet.linux.fastpath.vxlan import VxlanTunnels
from meshnet.store.state import FileState
from meshnet.tap.device import Tap
from meshnet.wire.link import MAX_RECORD_BYTES, LinkProtocol
from support.link_pair import create_link_pair
from support.samples import ALICE, BOB, flip, link_config, rng, session_pair
from support.settings import parse_options
from support.tree import relative, sources

# Each case performs one invalid operation.


def parse_invalid_setting(directory: Path) -> None:
    file = directory / "meshnet.toml"
    file.write_bytes(b"mtu = 1\n")
    parse_options(["--config", str(file)], {})


def parse_faulty_policy_file(_tmp: Path) -> None:
    parse_file('[db]\nselect = """a\nb"""\n')


def send_oversized_record(_directory: Path) -> None:
    dialler, _ = create_link_pair(link_config(ALICE), link_config(BOB))
    dialler.protocol.send_record(bytes(MAX_RECORD_BYTES + 1))


def receive_foreign_protocol(_directory: Path) -> None:
    LinkProtocol(link_config(ALICE), dialler=False, rng=rng(0)).receive(b"GET / HTTP/1.1\r\n", 0.0)


def open_tampered_datagram(_directory: Path) -> None:
    ours, theirs = session_pair()
    ours.open(flip(theirs.seal(b"parts"), 8 * 20))


def open_corrupt_state(directory: Path) -> None:
    FileState(directory).close()
    (directory / "life.json").write_bytes(b"\0" * 40)
    FileState(directory)


def open_non_tap_device(_directory: Path) -> None:
    # The loopback interface is not a TAP device, even for root. A missing /dev/net/tun fails too.
    Tap("lo", ALICE.name, DEFAULT_OVERLAY_MTU).close()


def use_missing_bridge(_directory: Path) -> None:
    # This fails whether privileges, nftables or only the bridge are missing.
    tunnels = VxlanTunnels("no-such-tap", ALICE.name, vni=1, port=6784)
    KernelPath(tunnels, bridge="no-such-bridge", tap="no-such-tap", peer=ALICE.name).close()


def use_overlay_after_leaving(_: Path) -> None:
    with socket.socket(socket.AF_UNIX) as peer_process:
        overlay = Overlay(peer_process, "web", ())
    overlay.socket()


def listen_on_used_port(_directory: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        listen("127.0.0.1", taken.getsockname()[1])


def receive_malformed_response(directory: Path) -> None:
    path = directory / "api.sock"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen()

        def answer() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.recv(4096)
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n\xff\0{]")

        server = threading.Thread(target=answer)
        server.start()
        try:
            Client(path).report()
        finally:
            server.join()


def send_to_topic_without_reader(_directory: Path) -> None:
    async def send() -> None:
        config = MeshConfig(listen="127.0.0.1:0", psk=bytes(32))
        async with Mesh(config) as one, Mesh(evolve(config, peers=[one.address])) as other:
            await other.wait_connected()
            await other.send(one.name, "topic", b"payload")

    asyncio.run(asyncio.wait_for(send(), 30))


def invite_without_lock(_directory: Path) -> None:
    async def invite() -> None:
        async with Mesh(MeshConfig(listen="127.0.0.1:0")) as mesh:
            await mesh.invite()

    asyncio.run(asyncio.wait_for(invite(), 30))


def open_client_without_linux(tmp_path: Path) -> None:
    with mock.patch("meshnet._platform.IS_LINUX", False):
        Client(tmp_path / "api.sock")


CASES: list[tuple[type[MeshError], Callable[[Path], None]]] = [
    (ConfigError, parse_invalid_setting),
    (PolicyError, parse_faulty_policy_file),
    (MembershipError, invite_without_lock),
    (LocalProtocolError, send_oversized_record),
    (RemoteProtocolError, receive_foreign_protocol),
    (AuthenticationError, open_tampered_datagram),
    (StateError, open_corrupt_state),
    (TapError, open_non_tap_device),
    (FastPathError, use_missing_bridge),
    (ListenError, listen_on_used_port),
    (JoinError, use_overlay_after_leaving),
    (PlatformError, open_client_without_linux),
    (DeliveryError, send_to_topic_without_reader),
    (ApiError, receive_malformed_response),
]


@pytest.mark.parametrize(("kind", "case"), CASES, ids=[case.__name__ for _, case in CASES])
def test_each_exception_is_raised_with_one_line(
    kind: type[MeshError], case: Callable[[Path], None], tmp_path: Path
) -> None:
    with pytest.raises(kind) as raised:
        case(tmp_path)
    assert raised.type is kind
    assert str(raised.value)
    assert "\n" not in str(raised.value)


def test_every_exception_has_a_case() -> None:
    ours = {
        value
        for value in vars(errors).values()
        if inspect.isclass(value) and issubclass(value, MeshError)
    }
    assert {kind for kind, _ in CASES} == ours - {MeshError}


def test_base_exception_is_never_raised_directly() -> None:
    raises = re.compile(r"^ *raise MeshError\b", re.MULTILINE)
    found = [path for path in sources("meshnet") if raises.search(path.read_text("utf-8"))]
    assert [relative(path) for path in found] == []
