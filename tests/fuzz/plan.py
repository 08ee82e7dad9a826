"""Decodes fuzzer input as a plan: a sequence of instructions for a structured harness.

Random bytes never reach code behind a signature or AEAD check, so such harnesses let the input
decide what they sign, seal and request. Every input is a valid plan, because reads past its end
return zeros.
"""


class Plan:
    """A reader of fuzzer input that never raises, like libFuzzer's `FuzzedDataProvider`."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    @property
    def exhausted(self) -> bool:
        return self._offset >= len(self._data)

    def read_bytes(self, count: int) -> bytes:
        """Read exactly ``count`` bytes, zero-padded past the end of the input."""
        data = self._data[self._offset : self._offset + count]
        self._offset += count
        return data.ljust(count, b"\0")

    def read_int(self, size_bytes: int = 1) -> int:
        return int.from_bytes(self.read_bytes(size_bytes), "big")

    def read_sized(self, size_bytes: int = 1) -> bytes:
        """Read a length-prefixed byte string, truncated at the end of the input."""
        count = self.read_int(size_bytes)
        data = self._data[self._offset : self._offset + count]
        self._offset += count
        return data

    def read_rest(self) -> bytes:
        data = self._data[self._offset :]
        self._offset = len(self._data)
        return data


def pack_sized(data: bytes, size_bytes: int = 1) -> bytes:
    """Prefix ``data`` with its length, in the format that `Plan.read_sized` reads."""
    return len(data).to_bytes(size_bytes, "big") + data
