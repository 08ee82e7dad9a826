"""The LANE part, in which a peer describes one of its workers (wire.md section 5.12).

The worker's key is as secret as the keys of the session that carries this part.
"""

from __future__ import annotations

import struct

from meshnet.values import Value
from meshnet.wire.ciphers import CIPHERS, CipherId
from meshnet.wire.cursor import MalformedError

# From wire.md section 5.12: worker, cipher, receiver index, index of the answered offer, port, key.
_LANE_END = struct.Struct(">BBIIH32s")
LANE_KEY_BYTES = 32


class LaneEnd(Value, secret=("key",)):
    """One end of a worker-to-worker session (lane): its ``port``, ``index`` and receive ``key``.

    ``number`` identifies the worker. ``in_reply_to`` is the index of the offer being answered, or
    0. Port 0 withdraws the worker.
    """

    number: int
    cipher: CipherId
    index: int
    in_reply_to: int
    port: int
    key: bytes

    def pack(self) -> bytes:
        fields = self.number, self.cipher, self.index, self.in_reply_to, self.port, self.key
        return _LANE_END.pack(*fields)

    @staticmethod
    def parse(body: bytes) -> LaneEnd:
        """Parse a worker's session offer (LANE part). Raises MalformedError if it is invalid."""
        if len(body) != _LANE_END.size:
            raise MalformedError(f"invalid LANE part of {len(body)} bytes")
        number, cipher, index, in_reply_to, port, key = _LANE_END.unpack(body)
        if cipher not in CIPHERS or number == 0:
            raise MalformedError(f"invalid LANE part: worker {number}, cipher {cipher}")
        return LaneEnd(number, CipherId(cipher), index, in_reply_to, port, key)
