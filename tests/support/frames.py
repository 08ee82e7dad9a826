"""A helper for receiving data frames from a `MemoryPort`."""

from meshnet.testing import MemoryPort

_RARP = b"\x80\x35"


async def receive_data(port: MemoryPort) -> bytes:
    """Return the port's next frame, skipping RARP announcements of MAC address moves."""
    while (frame := await port.receive())[12:14] == _RARP:
        pass
    return frame
