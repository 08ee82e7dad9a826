"""The wire protocol: identities, Noise handshakes, and encrypted datagrams.

The package is sans-IO: the caller supplies randomness and time, and transports the bytes.
docs/internals/wire.md is the specification, and examples/use_wire.py a complete exchange.

    import os

    from meshnet.wire import XX, HandshakeState, Identity, Role

    alice, bob = (
        HandshakeState.start(
            XX,
            role,
            prologue=b"example",
            static=Identity.of_seed(os.urandom(32)).static,
            ephemeral_secret=os.urandom(32),
        )
        for role in (Role.INITIATOR, Role.RESPONDER)
    )
    for sender, receiver in ((alice, bob), (bob, alice), (alice, bob)):
        receiver.read_message(sender.write_message(b""))
    assert alice.split().send_key == bob.split().receive_key  # the keys for a Session
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from meshnet._util.exports import export_lazily

if TYPE_CHECKING:
    from meshnet.wire.ciphers import CIPHERS as CIPHERS
    from meshnet.wire.ciphers import Cipher as Cipher
    from meshnet.wire.ciphers import CipherId as CipherId
    from meshnet.wire.cursor import MalformedError as MalformedError
    from meshnet.wire.datagram import HEADER as HEADER
    from meshnet.wire.datagram import DatagramType as DatagramType
    from meshnet.wire.datagram import PartType as PartType
    from meshnet.wire.datagram import pack_part as pack_part
    from meshnet.wire.datagram import parse_parts as parse_parts
    from meshnet.wire.identity import Identity as Identity
    from meshnet.wire.identity import name_of_static as name_of_static
    from meshnet.wire.identity import verify as verify
    from meshnet.wire.noise import IK as IK
    from meshnet.wire.noise import IK_PSK2 as IK_PSK2
    from meshnet.wire.noise import XX as XX
    from meshnet.wire.noise import XX_PSK3 as XX_PSK3
    from meshnet.wire.noise import HandshakeState as HandshakeState
    from meshnet.wire.noise import KeyPair as KeyPair
    from meshnet.wire.noise import Pattern as Pattern
    from meshnet.wire.noise import Role as Role
    from meshnet.wire.noise import Split as Split
    from meshnet.wire.session import Session as Session
else:
    __getattr__, __dir__ = export_lazily(
        __name__,
        {
            "meshnet.wire.ciphers": ["CIPHERS", "Cipher", "CipherId"],
            "meshnet.wire.cursor": ["MalformedError"],
            "meshnet.wire.datagram": [
                "HEADER",
                "DatagramType",
                "PartType",
                "pack_part",
                "parse_parts",
            ],
            "meshnet.wire.identity": ["Identity", "name_of_static", "verify"],
            "meshnet.wire.noise": [
                "IK",
                "IK_PSK2",
                "XX",
                "XX_PSK3",
                "HandshakeState",
                "KeyPair",
                "Pattern",
                "Role",
                "Split",
            ],
            "meshnet.wire.session": ["Session"],
        },
    )

__all__ = [
    "CIPHERS",
    "HEADER",
    "IK",
    "IK_PSK2",
    "XX",
    "XX_PSK3",
    "Cipher",
    "CipherId",
    "DatagramType",
    "HandshakeState",
    "Identity",
    "KeyPair",
    "MalformedError",
    "PartType",
    "Pattern",
    "Role",
    "Session",
    "Split",
    "name_of_static",
    "pack_part",
    "parse_parts",
    "verify",
]
