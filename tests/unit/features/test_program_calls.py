"""The request of `meshnet.join`, and the calls between a program and its peer process."""

import asyncio
import errno
import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

import meshnet
from meshnet.aio.config import MeshConfig
from meshnet.errors import ConfigError, JoinError
from meshnet.features.programs import calls
from meshnet.wire import crypto
from meshnet.wire.identity import psk_of_password
from meshnet.wire.tokens import format_token
from support.rosters import TOKEN
from support.samples import OTHER_PSK, PSK

PEERS = ["127.0.0.1:1"]


@pytest.fixture(autouse=True)
def cheap_key_derivation(monkeypatch):
    monkeypatch.setattr(crypto, "argon2id", lambda password, salt: crypto.blake2s(password + salt))


@pytest.fixture
def channel():
    program, peer = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with program, peer:
        peer.settimeout(60)
        yield program, peer


def build_request(**settings):
    return calls.build_request(MeshConfig(open=True, **settings), {}, None)


def test_request_has_the_name_the_labels_and_the_subnet():
    config = MeshConfig(nickname="api", psk=PSK)
    request = calls.build_request(config, {"tier": "web"}, "10.32.5.0/24")
    assert request == (config, (("tier", "web"),), "10.32.5.0/24", ())


def test_programs_without_a_nickname_get_distinct_names():
    assert build_request().config.nickname != build_request().config.nickname


@pytest.mark.parametrize(
    ("nickname", "labels"), [("localhost", {}), ("a b", {}), ("a", {"k": 1}), ("a", {1: "v"})]
)
def test_invalid_name_or_label_is_refused(nickname, labels):
    config = MeshConfig(nickname=nickname, psk=PSK)
    with pytest.raises(ConfigError):
        calls.build_request(config, labels, None)


def test_token_needs_peers():
    config = MeshConfig(token=format_token(TOKEN))
    assert build_request(token=config.token, peers=PEERS).config.token == config.token
    with pytest.raises(ConfigError):
        calls.build_request(config, {}, None)


def test_only_a_program_that_dials_leaves_the_default_port_to_the_node():
    assert build_request(peers=PEERS).config.listen == ":0"
    assert build_request(peers=PEERS, listen="127.0.0.1:7000").config.listen == "127.0.0.1:7000"
    assert build_request().config.listen == MeshConfig().listen


@pytest.mark.parametrize("psk", [None, PSK], ids=["open", "key"])
@pytest.mark.parametrize("others", [(), (OTHER_PSK,)], ids=["alone", "also_accept"])
def test_request_without_a_password_needs_no_derivation(psk, others):
    request = build_request(psk=psk, also_accept=others)
    assert calls.derive_keys(request) == request


def test_join_sends_the_key_of_every_accepted_secret_and_no_password(channel, monkeypatch):
    program, peer = channel
    monkeypatch.setattr(calls, "start_peer", lambda: (mock.Mock(), program))
    config = MeshConfig(network="lab", password="new", also_accept=["old", PSK])

    def serve_join():
        with peer:
            (request, _), fd = calls.receive_call(peer)
        with socket.socket(fileno=fd) as replies:
            calls.send(replies, ConfigError("the mesh has no range"))
        return request.config

    async def run():
        server = asyncio.create_task(asyncio.to_thread(serve_join))
        with pytest.raises(ConfigError):
            async with meshnet.join(config):
                pass
        return await server

    sent = asyncio.run(run())
    assert (sent.password, sent.psk) == (None, psk_of_password("new", "lab"))
    assert sent.also_accept == (psk_of_password("old", "lab"), PSK)


@pytest.mark.parametrize("is_detached", [False, True])
def test_peer_process_is_isolated_from_the_programs_settings(monkeypatch, is_detached):
    monkeypatch.setenv("MESHNET_PASSWORD", "secret")
    monkeypatch.setenv("PATH", "/bin")
    monkeypatch.setenv("TZ", "UTC")
    with mock.patch.object(subprocess, "Popen") as popen, mock.patch.object(sys, "path", ["lib"]):
        _, program = calls.start_peer(is_detached=is_detached)
    with program:
        assert program.gettimeout() == calls.CALL_TIMEOUT_S
        assert program.type == socket.SOCK_SEQPACKET
        assert program.recv(1) == b"", "only the peer process may hold the other end"
    [command], options = popen.call_args
    assert command[:-2] == [sys.executable, "-m", calls.__package__]
    assert command[-2:] == [str(fd) for fd in options["pass_fds"]]
    assert "MESHNET_PASSWORD" not in options["env"]
    assert options["env"]["TZ"] == "UTC"
    assert options["env"]["PATH"] == "/bin:/usr/sbin:/sbin"
    assert options["env"]["PYTHONPATH"] == str(Path.cwd() / "lib")
    assert (options["cwd"], options["start_new_session"]) == ("/", True)
    assert options["stdin"] == options["stdout"] == subprocess.DEVNULL
    assert (options["preexec_fn"] is not None) == is_detached


def test_concurrent_calls_get_their_own_replies(channel):
    program, peer = channel
    with (
        calls.call(program, calls.Resolve("db")) as first,
        calls.call(program, calls.Stop()) as second,
    ):
        for message, [fd] in reversed([calls.receive(peer), calls.receive(peer)]):
            with socket.socket(fileno=fd) as replies:
                calls.send(replies, message)
        assert first.gettimeout() == calls.CALL_TIMEOUT_S
        assert first.type == socket.SOCK_SEQPACKET
        assert calls.receive(first) == (("resolve", "db"), [])
        assert calls.receive(second) == (("stop",), [])


@pytest.mark.parametrize("closed", [0, 1], ids=["program has left", "peer has exited"])
def test_call_fails_once_either_end_is_closed(channel, closed):
    channel[closed].close()
    with pytest.raises(JoinError):
        calls.call(channel[0], calls.Stop())


def test_pending_call_fails_if_the_peer_process_exits(channel):
    program, peer = channel
    with calls.call(program, calls.Stop()) as replies:
        peer.close()
        with pytest.raises(JoinError):
            calls.receive(replies)


def test_reply_that_is_an_error_is_raised(channel):
    program, peer = channel
    calls.send(peer, OSError(errno.EPERM, "raw socket"))
    with pytest.raises(PermissionError):
        calls.receive(program)


def test_large_message_arrives_with_descriptors_that_no_child_inherits(channel):
    program, peer = channel
    calls.send(peer, bytes(100_000), [peer.fileno()] * 2)
    message, fds = calls.receive(program)
    inheritable = [os.get_inheritable(fd) for fd in fds]
    for fd in fds:
        os.close(fd)
    assert (message, inheritable) == (bytes(100_000), [False, False])


def test_descriptor_that_the_kernel_has_dropped_is_reported_as_emfile(channel, monkeypatch):
    monkeypatch.setattr(socket, "recv_fds", lambda *_: (b"", [], socket.MSG_CTRUNC, None))
    with pytest.raises(OSError, match=os.strerror(errno.EMFILE)):
        calls.receive(channel[0])


@pytest.mark.parametrize(
    ("encoded", "expected"),
    [
        (("join", "request"), calls.Join("request", has_egress=False)),
        (("join", "request", True), calls.Join("request", has_egress=True)),
        (("socket", 2, 1, 0), calls.OpenSocket(family=2, type=1, proto=0)),
        (("identify", "address"), calls.Identify("address")),
        (("namespaces",), calls.ShareNamespaces()),
        (("later",), None),
    ],
)
def test_calls_of_another_release_are_decoded(channel, encoded, expected):
    program, peer = channel
    calls.send(program, encoded, [program.fileno()])
    call, fd = calls.receive_call(peer)
    os.close(fd)
    assert (type(call), call) == (type(expected), expected)


def test_replies_to_join_have_their_released_encoding(channel):
    program, peer = channel
    calls.send_join_reply(peer, calls.Degraded("reason"))
    calls.send_join_reply(peer, calls.Joined(("address",)))
    assert [calls.receive(program)[0] for _ in range(2)] == ["reason", ("address",)]
