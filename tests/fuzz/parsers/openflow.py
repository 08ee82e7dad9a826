"""Any bytes from a switch parse into finitely many messages or raise RemoteProtocolError."""

from collections.abc import Iterator

from meshnet.errors import RemoteProtocolError
from meshnet.ovs import openflow

# Messages as sent by Open vSwitch 3.1.0.
_PACKET_IN = bytes.fromhex(
    "040a004800000000ffffffff000e010100000006e2722b9f00010020800000040000000180004c08000000000000002a"
    "00013e04c0000209000002000000000902000000000988b5"
)
_FLOW_REMOVED = bytes.fromhex("040b003800000000" + "00000005e2722b9f" + "0005020000" + "00" * 35)

COVERS = ("meshnet.ovs.openflow:pop_messages",)


def check(data: bytes) -> None:
    received = bytearray(data)
    consumed = 0
    try:
        for message in openflow.pop_messages(received):
            consumed += 8 + len(message.body)
            assert len(received) == len(data) - consumed
            if message.kind == openflow.MULTIPART_REPLY and len(message.body) >= 40:
                openflow.has_more(message)
                openflow.parse_packet_count(message)
                openflow.parse_flow_count(message, table=0)
            if message.kind == openflow.PACKET_IN:
                openflow.parse_packet_in(message)
            if message.kind == openflow.FLOW_REMOVED:
                openflow.parse_removed_cookie(message)
    except RemoteProtocolError:
        return
    assert data.endswith(received)


def seeds() -> Iterator[bytes]:
    aggregate = bytes.fromhex("04130028000000060002" + "00" * 30)
    stream = openflow.pack_hello(1) + openflow.pack_barrier(2) + aggregate
    yield stream
    yield _PACKET_IN + _FLOW_REMOVED
    yield stream[:-3]
    yield stream * 3
    yield b"\4\0\0\7" + bytes(8)
    yield b"short"
