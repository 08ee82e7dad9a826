"""Starts a peer process, and encodes the calls to it.

Each call carries a socket of its own for the replies, so threads, tasks and forked workers need no
lock. The messages are pickled, because both ends run as the same user. Their encoding must not
change, because after a package upgrade, a running program starts a peer of the new release.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pickle
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import attrs

from meshnet._util.hostnames import is_servable_name
from meshnet.aio.config import MeshConfig, check_config
from meshnet.aio.process.pidfd import open_pidfd
from meshnet.errors import ConfigError, JoinError
from meshnet.ids import Address, Network
from meshnet.wire.identity import psk_of_password

# The default limit of a Unix datagram (net.core.wmem_default).
_MAX_MESSAGE_BYTES = 208 * 1024
_MAX_FDS = 2
# Longer than any call takes on a busy host.
CALL_TIMEOUT_S = 20.0
PEER_EXITED = "the program's peer process has exited: join the mesh again"


class JoinRequest(NamedTuple):
    """The validated arguments of `meshnet.join`."""

    config: MeshConfig
    labels: tuple[tuple[str, str], ...]
    subnet: str | None
    accept_routes: tuple[Network, ...] = ()


class Identity(NamedTuple):
    """The name and the labels of a container, pod, host or program, from `Overlay.identify`."""

    name: str
    labels: dict[str, str]


class Join(NamedTuple):
    """The first call. Its replies are each a `JoinReply`, until an error ends the membership."""

    request: JoinRequest
    has_egress: bool = False


class OpenSocket(NamedTuple):
    """A call whose reply carries a new socket on the overlay."""

    family: int
    type: int
    proto: int


class Resolve(NamedTuple):
    """A call whose reply is the list of a name's addresses."""

    name: str


class Identify(NamedTuple):
    """A call whose reply is the `Identity` at an address, or None."""

    address: Address


class ShareNamespaces(NamedTuple):
    """A call that starts a command's DNS server, and whose reply carries the namespaces."""


class Stop(NamedTuple):
    """A call without a reply. Its socket closes once the peer has left the mesh."""


class Joined(NamedTuple):
    """The program is on the overlay."""

    addresses: tuple[Address, ...]


class Degraded(NamedTuple):
    """A warning, which may precede or follow `Joined`."""

    reason: str


Query = OpenSocket | Resolve | Identify | ShareNamespaces
Call = Join | Query | Stop
JoinReply = Joined | Degraded

_CALL_TYPES: dict[str, type[Call]] = {
    "join": Join,
    "socket": OpenSocket,
    "resolve": Resolve,
    "identify": Identify,
    "namespaces": ShareNamespaces,
    "stop": Stop,
}
_METHODS = {kind: method for method, kind in _CALL_TYPES.items()}


def build_request(
    config: MeshConfig,
    labels: Mapping[str, str],
    subnet: str | None,
    accept_routes: Sequence[str] = (),
) -> JoinRequest:
    """Validate the arguments of `meshnet.join`, and fill in the defaults. Raises ConfigError."""
    name = check_config(config).nickname or f"program-{os.urandom(4).hex()}"
    if not is_servable_name(name):
        raise ConfigError(f"invalid name {name!r}: use letters, digits, - and _, but not localhost")
    if not all(isinstance(text, str) for label in labels.items() for text in label):
        raise ConfigError("invalid labels: expected strings as keys and as values")
    if config.token is not None and not config.peers:
        raise ConfigError("a token needs peers: name a member of the locked mesh")
    config.check_access()
    # The default port belongs to the host's node, and a program that dials needs no fixed port.
    listen = ":0" if config.peers and config.listen == MeshConfig().listen else config.listen
    config = attrs.evolve(config, nickname=name, listen=listen)
    return JoinRequest(
        config,
        tuple(labels.items()),
        subnet,
        _parse_accepted(accept_routes) if accept_routes else (),
    )


def _parse_accepted(texts: Sequence[str]) -> tuple[Network, ...]:
    from meshnet.features.firewall import parse_networks

    try:
        return parse_networks(texts if isinstance(texts, str) else ",".join(map(str, texts)))
    except ValueError as error:
        raise ConfigError(f"invalid network for accepted routes: {error}") from None


def derive_keys(request: JoinRequest) -> JoinRequest:
    """Replace the passwords by their keys, which takes as long as the peer process's imports."""
    config = request.config
    psk, *others = (
        psk_of_password(each, config.network) if isinstance(each, str) else each
        for each in config.secrets
    )
    accepted = filter(None, others)
    return request._replace(
        config=attrs.evolve(config, password=None, psk=psk, also_accept=accepted)
    )


def start_peer(*, is_detached: bool = False) -> tuple[subprocess.Popen[bytes], socket.socket]:
    """Start a peer process that ends with this process; return it and the socket for its calls.

    A detached peer process is not a child, so that a command which waits for all its children
    never finds it. Raises OSError.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    environment = {k: v for k, v in os.environ.items() if not k.startswith("MESHNET_")}
    environment["PYTHONPATH"] = os.pathsep.join(str(Path(each).absolute()) for each in sys.path)
    # An ordinary account's PATH often lacks the directory of nft.
    environment["PATH"] = os.pathsep.join((*os.get_exec_path(), "/usr/sbin", "/sbin"))
    with theirs, os.fdopen(open_pidfd(os.getpid()), "rb", buffering=0) as pidfd:
        fds = theirs.fileno(), pidfd.fileno()
        process = subprocess.Popen(
            [sys.executable, "-m", "meshnet.features.programs", *map(str, fds)],
            pass_fds=fds,
            env=environment,
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            start_new_session=True,  # The terminal's signals are for the program.
            preexec_fn=(lambda: os.fork() and os._exit(0)) if is_detached else None,
        )
    ours.settimeout(CALL_TIMEOUT_S)
    return process, ours


def call(peer: socket.socket, message: Call) -> socket.socket:
    """Send a call, and return the socket for its replies. Raises MeshError or OSError."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with theirs, contextlib.ExitStack() as stack:
        stack.enter_context(ours).settimeout(CALL_TIMEOUT_S)
        if peer.fileno() < 0:
            raise JoinError("the program has left the overlay: use it within `async with join()`")
        try:
            send(peer, (_METHODS[type(message)], *message), [theirs.fileno()])
        except ConnectionError:
            raise JoinError(PEER_EXITED) from None
        stack.pop_all()
    return ours


def receive_call(channel: socket.socket) -> tuple[Call | None, int]:
    """Return a call, or None if it is unknown, and the socket for its replies. Raises MeshError."""
    (method, *arguments), [fd] = receive(channel)
    if method not in _CALL_TYPES:
        return None, fd
    return _CALL_TYPES[method](*arguments), fd


def send_join_reply(replies: socket.socket, reply: JoinReply) -> None:
    """Send a reply to `Join`, which is encoded as its only field. Raises OSError."""
    send(replies, reply[0])


def receive_join_reply(replies: socket.socket) -> JoinReply:
    """Return the next reply to `Join`. Raises the MeshError that has ended the membership."""
    field, _ = receive(replies)
    if isinstance(field, str):
        return Degraded(field)
    return Joined(field)


def send(channel: socket.socket, message: object, fds: Sequence[int] = ()) -> None:
    """Send a message with file descriptors. Raises OSError."""
    socket.send_fds(channel, [pickle.dumps(message)], fds)


def receive(channel: socket.socket) -> tuple[Any, list[int]]:
    """Return a message and its descriptors. Raises a message that is an error, or MeshError."""
    data, fds, flags, _ = socket.recv_fds(channel, _MAX_MESSAGE_BYTES, _MAX_FDS)
    if flags & socket.MSG_CTRUNC:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
    for fd in fds:
        os.set_inheritable(fd, False)
    message = pickle.loads(data) if data else JoinError(PEER_EXITED)
    if isinstance(message, Exception):
        raise message
    return message, fds
