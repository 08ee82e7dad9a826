"""In-place AEAD: isolation between sessions and threads, and key erasure."""

import gc
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from types import BuiltinFunctionType, FunctionType, ModuleType

import pytest

from meshnet.wire import inplace_aead
from meshnet.wire.ciphers import CIPHERS, CipherId
from meshnet.wire.datagram import HEADER_BYTES
from meshnet.wire.inplace_aead import bind_opener, create_slots, open_one, seal_one
from meshnet.wire.session import Session
from support.samples import session_pair

STRIDE, COUNT, MISSING_BYTES = 128, 5, 30
SHARED = (type, ModuleType, FunctionType, BuiltinFunctionType)
"""Types to skip, because everything in the process is reachable from them."""


def put(memory: bytearray, sender: Session, mark: int) -> int:
    """Fill the slots with plaintexts of the byte ``mark``, and return the plaintext length."""
    plaintext_bytes = STRIDE - HEADER_BYTES - sender.cipher.tag_bytes
    for at in range(0, COUNT * STRIDE, STRIDE):
        header, _ = sender.take_counters(1)
        memory[at : at + HEADER_BYTES + plaintext_bytes] = header + bytes([mark]) * plaintext_bytes
    return plaintext_bytes


def find_reachable(root: object) -> list[object]:
    """Return every object that ``root`` keeps alive, including itself."""
    found, waiting = {id(root): root}, [root]
    while waiting:
        for other in gc.get_referents(waiting.pop()):
            if id(other) not in found and not isinstance(other, SHARED):
                found[id(other)] = other
                waiting.append(other)
    return list(found.values())


def test_sessions_sharing_slots_use_their_own_key_and_cipher() -> None:
    memory = bytearray(COUNT * STRIDE)
    slots = create_slots(memory, STRIDE)
    pairs = [session_pair(cipher) for cipher in CipherId]
    pairs += [(bob, alice) for alice, bob in pairs]
    for mark, (sender, receiver) in enumerate(pairs * 2):
        size = put(memory, sender, mark)
        last_size = size - MISSING_BYTES * (mark % 2)
        slots.seal(sender.cipher, sender.send_key, size, COUNT, last_size)
        sealed = [bytes(memory[at : at + STRIDE]) for at in range(0, len(memory), STRIDE)]
        sealed[-1] = sealed[-1][: STRIDE - size + last_size]
        expected = [bytes([mark]) * size] * (COUNT - 1) + [bytes([mark]) * last_size]
        assert [receiver.open(datagram) for datagram in sealed] == expected
        assert not slots.open(sender.cipher, sender.send_key, size, COUNT, last_size)
        assert memory[HEADER_BYTES : HEADER_BYTES + size] == expected[0]


@pytest.mark.parametrize("cipher", CipherId)
def test_slots_retain_no_key_after_use(cipher: CipherId) -> None:
    assert inplace_aead.uses_private_calls(), "this PyNaCl version must be a known one"
    sender, _ = session_pair(cipher)
    memory = bytearray(COUNT * STRIDE)
    slots, key = create_slots(memory, STRIDE), sender.send_key
    size = put(memory, sender, 1)
    slots.seal(sender.cipher, key, size, COUNT, size)
    assert not slots.open(sender.cipher, key, size, COUNT, size)
    reachable = find_reachable(slots)
    assert any(each is memory for each in reachable), "the search must reach libsodium's buffers"
    assert not [each for each in reachable if isinstance(each, bytes | bytearray) and key in each]


def test_opener_pins_its_buffers() -> None:
    """libsodium would otherwise write to freed memory."""
    sender, _ = session_pair()
    buffers = bytearray(datagram := sender.seal(b"text")), bytearray(len(datagram))
    open_ = bind_opener(sender.cipher, sender.send_key, datagram[:HEADER_BYTES], *buffers)
    for buffer in buffers:
        with pytest.raises(BufferError):
            buffer.clear()
    assert open_(len(datagram), len(datagram), 0) == 1
    assert buffers[1].startswith(b"text", HEADER_BYTES)


def test_concurrent_threads_do_not_interfere() -> None:
    """A program may run one mesh per thread, and libsodium calls release the GIL."""

    def count_mismatches(mark: int) -> int:
        cipher = CIPHERS[CipherId.AEGIS_128L]
        key, header, plaintext = (bytes([mark]) * size for size in (cipher.key_bytes, 16, 1300))
        sealed = header + cipher.seal(key, header[-cipher.nonce_bytes :], header, plaintext)
        count = 0
        for _ in range(20_000):
            count += seal_one(cipher, key, header, plaintext) != sealed
            count += open_one(cipher, key, header, sealed[HEADER_BYTES:]) != plaintext
        return count

    with ThreadPoolExecutor(2) as threads:
        assert list(threads.map(count_mismatches, (1, 2))) == [0, 0]


def test_slots_on_a_memoryview_can_be_collected_in_a_cycle() -> None:
    script = """
import gc
from meshnet.wire.inplace_aead import create_slots
create_slots(bytearray(128), 128)
gc.collect()
cycle = [create_slots(memoryview(bytearray(256))[128:], 128)]
cycle.append(cycle)
del cycle
gc.collect()
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, check=False)
    assert (result.returncode, result.stderr) == (0, b"")


def test_slots_keep_their_buffer_from_moving() -> None:
    memory = bytearray(COUNT * STRIDE)
    with memoryview(memory) as view:
        _slots = create_slots(view, STRIDE)
    with pytest.raises(BufferError):
        memory.clear()
