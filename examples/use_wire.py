"""The wire protocol on its own: a Noise handshake, then encrypted datagrams, over any transport.

Here, the transport is a pair of datagram sockets. `meshnet.wire` is sans-IO: it never opens a
socket, reads the clock or generates randomness.
"""

import os
import socket
import sys

from meshnet.errors import AuthenticationError
from meshnet.ids import Endpoint, PeerName
from meshnet.wire import CIPHERS, HEADER, XX_PSK3, CipherId, HandshakeState, Identity, Role, Session

PSK = os.urandom(32)  # the pre-shared key
CIPHER = CIPHERS[CipherId.CHACHA20_POLY1305]
REMOTE = Endpoint("192.0.2.1", 6783)  # a placeholder: these sockets need no address


class Party:
    """One party to the handshake, with its keys and its socket."""

    def __init__(self, role: Role, sock: socket.socket) -> None:
        self.identity = Identity.of_seed(os.urandom(32))
        self.sock = sock
        self.handshake = HandshakeState.start(
            XX_PSK3,
            role,
            prologue=b"use_wire",
            static=self.identity.static,
            ephemeral_secret=os.urandom(32),
            psk=PSK,
        )

    def step(self) -> None:
        """Send the next handshake message if it is this party's turn, or else receive it."""
        if self.handshake.our_turn:
            self.sock.send(self.handshake.write_message(self.identity.public_key))
        else:
            self.peer = PeerName.of(self.handshake.read_message(self.sock.recv(65536)))

    def session(self, our_index: int, their_index: int) -> Session:
        keys = self.handshake.split()
        return Session(
            self.peer, our_index, their_index, CIPHER, keys.send_key, keys.receive_key, REMOTE, 0.0
        )


def main() -> None:
    one, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    a = Party(Role.INITIATOR, one)
    b = Party(Role.RESPONDER, other)
    for writer, reader in ((a, b), (b, a), (a, b)):
        writer.step()
        reader.step()
    print(f"{a.identity.name.short} and {b.identity.name.short} completed the handshake")

    sending = a.session(1, 2)
    receiving = b.session(2, 1)
    a.sock.send(sending.seal(b"over anything"))
    datagram = b.sock.recv(65536)
    if b"over anything" in datagram:
        sys.exit("the payload was not encrypted")
    print(f"{len(datagram)} bytes on the wire, {receiving.open(datagram)!r} inside")

    *_, counter = HEADER.unpack_from(datagram)
    if not receiving.fresh(counter) or receiving.fresh(counter):
        sys.exit("replay protection failed")
    try:
        receiving.open(datagram[:-1] + bytes([datagram[-1] ^ 1]))
    except AuthenticationError:
        print("a replay and a datagram with one changed bit were both rejected")
    else:
        sys.exit("a tampered datagram was accepted")


main()
