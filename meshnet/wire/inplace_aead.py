"""In-place AEAD for batches of equally sized datagrams in a preallocated buffer.

PyNaCl's public functions validate every argument and allocate two objects, which is most of the
cost of a full datagram with AEGIS-128L. The underlying libsodium functions take pointers, which are
computed once per datagram size. They come from a private PyNaCl module, so they are used only with
known versions and after a self-test (`_load_bindings`). The fallback is the public API.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from itertools import starmap
from typing import Any

import nacl

from meshnet.errors import AuthenticationError
from meshnet.wire.ciphers import CIPHERS, Cipher, CipherId
from meshnet.wire.datagram import HEADER_BYTES, SPLIT_HEADER

# PyNaCl versions that have these functions with this argument order, and call `sodium_init` on
# import; without it, libsodium runs its slow reference code. `_self_test` checks the rest.
_KNOWN_VERSIONS = "1.6."
_PRIVATE_NAMES = {
    CipherId.AEGIS_128L: "crypto_aead_aegis128l",
    CipherId.CHACHA20_POLY1305: "crypto_aead_chacha20poly1305_ietf",
}
_Function = Callable[..., int]
_ZERO_KEY = bytes(max(cipher.key_bytes for cipher in CIPHERS.values()))
# Position of the input length among the arguments of libsodium's encrypt and decrypt functions.
_SEAL_LENGTH_ARG, _OPEN_LENGTH_ARG = 3, 4
_MAX_CACHED_SIZES = 64
_Calls = list[Sequence[Any]]
_NO_CALLS: _Calls = []


def bind_sealer(cipher: Cipher, key: bytes, scratch: bytearray) -> Callable[[bytes, bytes], bytes]:
    """Return a function from a header (nonce and associated data) and a plaintext to a datagram.

    It raises ValueError if the ciphertext exceeds ``scratch``, which no other thread may use.
    """
    nonce_at, tag_bytes = HEADER_BYTES - cipher.nonce_bytes, cipher.tag_bytes
    if (bindings := _load_bindings()) is None:
        return lambda header, text: header + cipher.seal(key, header[nonce_at:], header, text)
    encrypt, null, max_bytes = bindings.seal[cipher.id], bindings.null, len(scratch) - tag_bytes
    output, view = bindings.from_buffer(bindings.memory, scratch), memoryview(scratch)

    def seal(header: bytes, plaintext: bytes) -> bytes:
        if (size := len(plaintext)) > max_bytes:
            raise ValueError("the plaintext exceeds the buffer")
        encrypt(output, null, plaintext, size, header, HEADER_BYTES, null, header[nonce_at:], key)
        return header + view[: size + tag_bytes]

    return seal


def bind_encrypter(cipher: Cipher, key: bytes, output: bytearray) -> Callable[[bytes, bytes], None]:
    """Return a function that takes a header and a plaintext, and encrypts into ``output``.

    It raises ValueError if the ciphertext exceeds ``output``.
    """
    nonce_at, max_bytes = HEADER_BYTES - cipher.nonce_bytes, len(output) - cipher.tag_bytes
    view = memoryview(output)

    def encrypt_and_copy(header: bytes, plaintext: bytes) -> None:
        sealed = cipher.seal(key, header[nonce_at:], header, plaintext)
        view[: len(sealed)] = sealed

    if (bindings := _load_bindings()) is None:
        return encrypt_and_copy
    seal, null = bindings.seal[cipher.id], bindings.null
    target = bindings.from_buffer(bindings.memory, output)

    def encrypt(header: bytes, plaintext: bytes) -> None:
        if (size := len(plaintext)) > max_bytes:
            raise ValueError("the plaintext exceeds the buffer")
        seal(target, null, plaintext, size, header, HEADER_BYTES, null, header[nonce_at:], key)

    return encrypt


def bind_decrypter(cipher: Cipher, key: bytes, output: bytearray) -> Callable[[bytes, bytes], bool]:
    """Return a function that takes a header and a ciphertext, and decrypts into ``output``.

    It returns False if the ciphertext is not authentic or too long, and always without libsodium's
    own functions.
    """
    if (bindings := _load_bindings()) is None:
        return lambda _header, _sealed: False
    open_, null, max_bytes = bindings.open[cipher.id], bindings.null, len(output)
    nonce_at, target = (
        HEADER_BYTES - cipher.nonce_bytes,
        bindings.from_buffer(bindings.memory, output),
    )

    def decrypt(header: bytes, sealed: bytes) -> bool:
        size, nonce = len(sealed), header[nonce_at:]
        return size <= max_bytes and not open_(
            target, null, null, sealed, size, header, HEADER_BYTES, nonce, key
        )

    return decrypt


def seal_one(cipher: Cipher, key: bytes, header: bytes, plaintext: bytes) -> bytes:
    """Encrypt a plaintext into a datagram, using ``header`` as nonce and associated data."""
    nonce = header[-cipher.nonce_bytes :]
    if (bindings := _load_bindings()) is None:
        return header + cipher.seal(key, nonce, header, plaintext)
    sealed, null = bytearray(len(plaintext) + cipher.tag_bytes), bindings.null
    output, size = bindings.from_buffer(bindings.memory, sealed), len(plaintext)
    bindings.seal[cipher.id](output, null, plaintext, size, header, len(header), null, nonce, key)
    return header + sealed


def open_one(cipher: Cipher, key: bytes, header: bytes, sealed: bytes) -> bytes:
    """Decrypt one datagram and return its plaintext. Raises AuthenticationError."""
    nonce = header[-cipher.nonce_bytes :]
    size = len(sealed) - cipher.tag_bytes
    if size < 0 or (bindings := _load_bindings()) is None:
        return cipher.open(key, nonce, header, sealed)
    plaintext, null = bytearray(size), bindings.null
    output, open_ = bindings.from_buffer(bindings.memory, plaintext), bindings.open[cipher.id]
    if open_(output, null, null, sealed, len(sealed), header, len(header), nonce, key):
        raise AuthenticationError("the tag does not verify")
    return bytes(plaintext)


def bind_opener(
    cipher: Cipher, key: bytes, sample: bytes, sealed: bytearray, opened: bytearray
) -> Callable[[int, int, int], int]:
    """Return a function that decrypts a burst in ``sealed`` to the same offsets in ``opened``.

    It takes the sizes of the burst and its datagrams, and the first counter. It returns the number
    of datagrams, or 0 unless all are authentic, are consecutive, and have the header ``sample``
    except for their counters.
    """
    if (bindings := _load_bindings()) is None:
        return open_nothing
    assert len(opened) >= len(sealed), "libsodium checks no bounds"
    decrypt, null = bindings.open[cipher.id], bindings.null
    source = bindings.from_buffer(bindings.memory, sealed)
    target = bindings.from_buffer(bindings.memory, opened)
    nonce_at, pack_header = HEADER_BYTES - cipher.nonce_bytes, SPLIT_HEADER.pack
    prefix, _ = SPLIT_HEADER.unpack(sample)
    has_header, max_datagrams = sealed.startswith, cipher.max_datagrams

    def open_(size_bytes: int, datagram_bytes: int, first: int) -> int:
        at, counter = 0, first
        while at < size_bytes:
            header, end = pack_header(prefix, counter), at + datagram_bytes
            size = (end if end < size_bytes else size_bytes) - (body := at + HEADER_BYTES)
            if size < 0 or not has_header(header, at):
                return 0
            nonce = header[nonce_at:]
            if decrypt(
                target + body, null, null, source + body, size, header, HEADER_BYTES, nonce, key
            ):
                return 0
            at, counter = end, counter + 1
        return counter - first if counter <= max_datagrams else 0

    return open_


def open_nothing(_size_bytes: int, _datagram_bytes: int, _first: int, /) -> int:
    """Decline every burst, in place of a result of `bind_opener`."""
    return 0


class Slots:
    """Seals and opens datagrams in place, laid out ``stride`` bytes apart in ``memory``.

    Each slot holds the outer header (nonce and associated data), the payload and the tag.
    ``memory`` must not be resized while this object exists. Use `create_slots` to create one.
    """

    def __init__(self, memory: bytearray | memoryview, stride: int) -> None:
        self.stride = stride
        self._view = memoryview(memory)

    def seal(
        self,
        cipher: Cipher,
        key: bytes,
        plaintext_bytes: int,
        count: int,
        last_plaintext_bytes: int,
    ) -> None:
        """Encrypt the first ``count`` datagrams in place. The last one may be shorter."""
        for number in range(count):
            size = plaintext_bytes if number < count - 1 else last_plaintext_bytes
            header, body_offset = self._read_header(number)
            plaintext = bytes(self._view[body_offset : body_offset + size])
            sealed = cipher.seal(key, header[-cipher.nonce_bytes :], header, plaintext)
            self._view[body_offset : body_offset + len(sealed)] = sealed

    def open(
        self,
        cipher: Cipher,
        key: bytes,
        plaintext_bytes: int,
        count: int,
        last_plaintext_bytes: int,
    ) -> Sequence[int]:
        """Decrypt ``count`` datagrams in place; return the indexes of the unauthentic ones."""
        failed = []
        for number in range(count):
            size = plaintext_bytes if number < count - 1 else last_plaintext_bytes
            header, body_offset = self._read_header(number)
            sealed = bytes(self._view[body_offset : body_offset + size + cipher.tag_bytes])
            try:
                plaintext = cipher.open(key, header[-cipher.nonce_bytes :], header, sealed)
            except AuthenticationError:
                failed.append(number)
            else:
                self._view[body_offset : body_offset + size] = plaintext
        return failed

    def _read_header(self, number: int) -> tuple[bytes, int]:
        offset = number * self.stride
        return bytes(self._view[offset : offset + HEADER_BYTES]), offset + HEADER_BYTES


class _SodiumBindings:
    """libsodium's AEAD functions by cipher ID, and the FFI helpers that create pointers."""

    def __init__(self, ffi: Any, seal: dict[int, _Function], open_: dict[int, _Function]) -> None:
        self.from_buffer = ffi.from_buffer
        self.memory = ffi.typeof("unsigned char[]")
        self.null = ffi.NULL
        self.seal = seal
        self.open = open_


class _SodiumSlots(Slots):
    """In-place datagram AEAD that calls libsodium directly, with precomputed arguments.

    The arguments point to a key buffer that is filled only during a burst. They can therefore serve
    all sessions, and no key outlives its session here.
    """

    def __init__(
        self, bindings: _SodiumBindings, memory: bytearray | memoryview, stride: int
    ) -> None:
        super().__init__(memory, stride)
        self._bindings = bindings
        # Only `_view` pins the buffer: the addition yields a pointer that holds no export.
        self._base = bindings.from_buffer(bindings.memory, memory) + 0
        self._starts = range(0, len(memory) // stride * stride, stride)
        self._key = bytearray(_ZERO_KEY)
        self._key_pointer = bindings.from_buffer(bindings.memory, self._key)
        self._seal_calls: dict[tuple[int, int], _Calls] = {}
        self._open_calls: dict[tuple[int, int], _Calls] = {}
        """Keyed by cipher ID and plaintext length."""

    def seal(
        self,
        cipher: Cipher,
        key: bytes,
        plaintext_bytes: int,
        count: int,
        last_plaintext_bytes: int,
    ) -> None:
        calls = self._seal_calls.get((cipher.id, plaintext_bytes), _NO_CALLS)[:count]
        if len(calls) < count:
            calls = self._prepare_to_seal(cipher, plaintext_bytes, 2 * count)[:count]
        if last_plaintext_bytes != plaintext_bytes:
            calls[-1] = last = [*calls[-1]]
            last[_SEAL_LENGTH_ARG] = last_plaintext_bytes
        self._key[: len(key)] = key
        try:
            list(starmap(self._bindings.seal[cipher.id], calls))
        finally:
            self._key[:] = _ZERO_KEY

    def open(
        self,
        cipher: Cipher,
        key: bytes,
        plaintext_bytes: int,
        count: int,
        last_plaintext_bytes: int,
    ) -> Sequence[int]:
        calls = self._open_calls.get((cipher.id, plaintext_bytes), _NO_CALLS)[:count]
        if len(calls) < count:
            calls = self._prepare_to_open(cipher, plaintext_bytes, 2 * count)[:count]
        if last_plaintext_bytes != plaintext_bytes:
            calls[-1] = last = [*calls[-1]]
            last[_OPEN_LENGTH_ARG] = last_plaintext_bytes + cipher.tag_bytes
        self._key[: len(key)] = key
        try:
            results = list(starmap(self._bindings.open[cipher.id], calls))
        finally:
            self._key[:] = _ZERO_KEY
        return [number for number, failed in enumerate(results) if failed] if any(results) else ()

    def _prepare_to_seal(self, cipher: Cipher, plaintext_bytes: int, count: int) -> _Calls:
        null, calls = self._bindings.null, _Calls()
        for header, plaintext, nonce in self._iter_pointers(cipher, count):
            inputs = plaintext, plaintext_bytes, header, HEADER_BYTES
            calls.append((plaintext, null, *inputs, null, nonce, self._key_pointer))
        self._seal_calls[cipher.id, plaintext_bytes] = calls
        return calls

    def _prepare_to_open(self, cipher: Cipher, plaintext_bytes: int, count: int) -> _Calls:
        null, calls = self._bindings.null, _Calls()
        for header, plaintext, nonce in self._iter_pointers(cipher, count):
            inputs = plaintext, plaintext_bytes + cipher.tag_bytes, header, HEADER_BYTES
            calls.append((plaintext, null, null, *inputs, nonce, self._key_pointer))
        self._open_calls[cipher.id, plaintext_bytes] = calls
        return calls

    def _iter_pointers(self, cipher: Cipher, count: int) -> Iterator[tuple[Any, Any, Any]]:
        """Yield pointers to the header, payload and nonce of up to ``count`` datagrams."""
        for offset in self._starts[:count]:
            plaintext = self._base + offset + HEADER_BYTES
            yield self._base + offset, plaintext, plaintext - cipher.nonce_bytes


def create_slots(memory: bytearray | memoryview, stride: int) -> Slots:
    """Create an in-place AEAD for the datagrams in ``memory``, via libsodium calls if possible."""
    bindings = _load_bindings()
    return Slots(memory, stride) if bindings is None else _SodiumSlots(bindings, memory, stride)


class SlotBuffer:
    """A preallocated buffer of datagrams, with cached in-place AEAD for each datagram size."""

    def __init__(self, memory: bytearray | memoryview) -> None:
        self.view = memoryview(memory)
        self.words = self.view.cast("Q")
        self._slots: dict[int, Slots] = {}
        self._fields: dict[tuple[int, int, int], list[memoryview]] = {}

    def get_fields(self, datagram_bytes: int, offset: int, size: int) -> list[memoryview]:
        """Return a view of ``size`` bytes at ``offset`` in each datagram that the buffer holds."""
        if (views := self._fields.get(key := (datagram_bytes, offset, size))) is None:
            if len(self._fields) >= _MAX_CACHED_SIZES:
                self._fields.clear()
            starts = range(offset, len(self.view) - size + 1, datagram_bytes)
            views = self._fields[key] = [self.view[start : start + size] for start in starts]
        return views

    def slots(self, datagram_bytes: int) -> Slots:
        """Return the in-place AEAD for datagrams of this size."""
        if (slots := self._slots.get(datagram_bytes)) is None:
            if len(self._slots) >= _MAX_CACHED_SIZES:
                self._slots.clear()
            slots = self._slots[datagram_bytes] = create_slots(self.view, datagram_bytes)
        return slots


def uses_private_calls() -> bool:
    """Return True if datagram encryption calls libsodium directly, bypassing PyNaCl's API."""
    return _load_bindings() is not None


@functools.cache
def _load_bindings() -> _SodiumBindings | None:
    if not nacl.__version__.startswith(_KNOWN_VERSIONS):
        return None
    try:
        from nacl._sodium import ffi, lib

        bindings = _SodiumBindings(
            ffi,
            {number: getattr(lib, f"{name}_encrypt") for number, name in _PRIVATE_NAMES.items()},
            {number: getattr(lib, f"{name}_decrypt") for number, name in _PRIVATE_NAMES.items()},
        )
        return bindings if _self_test(bindings) else None
    except ImportError, AttributeError, TypeError:
        return None


def _self_test(bindings: _SodiumBindings) -> bool:
    """Return True if PyNaCl's private AEAD bindings behave exactly as its public API does."""
    for cipher in CIPHERS.values():
        key, header, plaintext = bytes(range(cipher.key_bytes)), bytes(range(16)), b"meshnet" * 9
        sealed = header + cipher.seal(key, header[-cipher.nonce_bytes :], header, plaintext)
        memory = bytearray(header + plaintext + bytes(cipher.tag_bytes))
        slots = _SodiumSlots(bindings, memory, len(memory))
        slots.seal(cipher, key, len(plaintext), 1, len(plaintext))
        if memory != sealed:
            return False
        if (
            slots.open(cipher, key, len(plaintext), 1, len(plaintext))
            or memory[16:][: len(plaintext)] != plaintext
        ):
            return False
        memory[:] = sealed
        memory[-1] ^= 1
        if not slots.open(cipher, key, len(plaintext), 1, len(plaintext)):
            return False
    return True
