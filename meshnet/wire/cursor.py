"""A bounds-checked cursor for parsing, and validation of strings on the wire.

All integers are big-endian. Truncated input or unexpected trailing bytes raise `MalformedError`,
and each caller applies its own policy: drop, ignore or close the link.
"""

from __future__ import annotations

# From wire.md section 6.4. Roster records share it, so a lock can admit every announced nickname.
MAX_NICKNAME_BYTES = 64
# From wire.md section 1: C0, DEL and C1; line and paragraph separators; bidirectional controls.
_CONTROLS = frozenset(
    chr(number)
    for start, end in ((0x00, 0x1F), (0x7F, 0x9F), (0x2028, 0x202E), (0x2066, 0x2069))
    for number in range(start, end + 1)
)


class MalformedError(ValueError):
    """Raised when received bytes do not match the wire format that the specification defines."""


class Cursor:
    """Reads wire-format fields sequentially from a byte string, checking bounds."""

    __slots__ = ("_data", "_offset")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    @property
    def remaining(self) -> int:
        return len(self._data) - self._offset

    def read_bytes(self, count: int) -> bytes:
        end = self._offset + count
        if end > len(self._data):
            raise MalformedError(f"truncated: need {count} bytes, {self.remaining} left")
        chunk = self._data[self._offset : end]
        self._offset = end
        return chunk

    def read_uint(self, size_bytes: int) -> int:
        return int.from_bytes(self.read_bytes(size_bytes), "big")

    def read_u8(self) -> int:
        offset = self._offset
        if offset >= len(self._data):
            raise MalformedError("truncated: need 1 byte, 0 left")
        self._offset = offset + 1
        return self._data[offset]

    def read_u16(self) -> int:
        return self.read_uint(2)

    def read_u32(self) -> int:
        return self.read_uint(4)

    def read_u64(self) -> int:
        return int.from_bytes(self.read_bytes(8), "big")

    def read_sized(self, max_bytes: int, field_name: str) -> bytes:
        """Read bytes with a u16 length prefix. Inlined, as joining a mesh reads about 100,000."""
        data, start = self._data, self._offset + 2
        if start > len(data):
            raise MalformedError(f"truncated: need 2 bytes, {self.remaining} left")
        size = data[start - 2] << 8 | data[start - 1]
        if size > max_bytes:
            raise MalformedError(f"{field_name} of {size} bytes")
        end = start + size
        if end > len(data):
            raise MalformedError(f"truncated: need {size} bytes, {len(data) - start} left")
        self._offset = end
        return data[start:end]

    def read_text(self, max_bytes: int) -> str:
        """Read a UTF-8 string with a u8 length prefix, rejecting control characters."""
        size = self.read_u8()
        if size > max_bytes:
            raise MalformedError(f"string of {size} bytes, at most {max_bytes} allowed")
        return decode_text(self.read_bytes(size))

    def read_texts(self, count: int) -> list[str]:
        """Read ``count`` strings of any length as `read_text` does, in half the time.

        Joining a mesh, or listing it, reads about ten strings per endpoint.
        """
        data, end, texts = self._data, self._offset, []
        try:
            for _ in range(count):
                start = end + 1
                end = start + data[end]
                texts.append(data[start:end].decode())
        except IndexError, UnicodeDecodeError:
            raise MalformedError("string is truncated, or not UTF-8") from None
        if end > len(data):
            raise MalformedError("string is truncated")
        if not is_clean("".join(texts)):
            raise MalformedError("string contains control characters")
        self._offset = end
        return texts

    def read_rest(self) -> bytes:
        rest, self._offset = self._data[self._offset :], len(self._data)
        return rest

    def finish(self) -> None:
        """Raise MalformedError if the parsed message has trailing, otherwise unchecked bytes."""
        if self._offset != len(self._data):
            raise MalformedError(f"{len(self._data) - self._offset} trailing bytes")


def decode_text(raw: bytes) -> str:
    """Decode UTF-8. Raises MalformedError if it is invalid or has control characters."""
    try:
        text = raw.decode()
    except UnicodeDecodeError:
        raise MalformedError("string is not UTF-8") from None
    if not is_clean(text):
        raise MalformedError("string contains control characters")
    return text


def is_clean(text: str) -> bool:
    """Return True if ``text`` has no control characters, and so is safe for terminals and logs.

    `str.isprintable` is only a fast path: what else it rejects depends on Python's Unicode version,
    but all peers must agree on validity.
    """
    return text.isprintable() or _CONTROLS.isdisjoint(text)


def sanitise(text: str) -> str:
    """Replace each control character in ``text`` with a space."""
    return text if is_clean(text) else "".join(c if is_clean(c) else " " for c in text)


def sanitise_json(value: object) -> object:
    """Replace the control characters in every string of a JSON value with spaces."""
    if isinstance(value, str):
        return sanitise(value)
    if isinstance(value, list):
        return [sanitise_json(each) for each in value]
    if isinstance(value, dict):
        return {sanitise(key): sanitise_json(each) for key, each in value.items()}
    return value


def pack_text(text: str, max_bytes: int) -> bytes:
    """Encode a string with a u8 length prefix, as `Cursor.read_text` expects.

    Raises ValueError if it is too long or has control characters, and TypeError if it is not a str.
    """
    if not isinstance(text, str):
        raise TypeError(f"invalid value {text!r}: expected a str")
    raw = text.encode()
    if len(raw) > min(max_bytes, 255) or not is_clean(text):
        raise ValueError(
            f"invalid string {text!r}: expected at most {max_bytes} bytes without control "
            "characters"
        )
    return bytes((len(raw),)) + raw
