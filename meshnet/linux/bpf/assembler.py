"""An assembler for the part of eBPF (RFC 9669) that the flow cache needs. Sans-IO.

An operand is an integer, a register, or a field in memory such as ``R6[Field(8, 4)]``. Instructions
load their memory operands into R1 and R2, so neither register survives another instruction that has
such an operand. The encoding is that of a little-endian host.
"""

from __future__ import annotations

import contextlib
import enum
import struct
from collections.abc import Iterator
from typing import NamedTuple

# opcode, source and destination register, offset, immediate value
_INSTRUCTION = struct.Struct("<BBhi")
_LOAD, _STORE, _STORE_IMMEDIATE, _ALU64, _JUMP, _FROM_REGISTER = 0x61, 0x63, 0x62, 0x07, 0x05, 0x08
_LOAD_WIDE, _ATOMIC_ADD, _TO_BIG_ENDIAN, _CALL, _EXIT, _MOVE = 0x18, 0xDB, 0xDC, 0x85, 0x95, 0xB0
_MAP_BY_FD, _MAP_VALUE_BY_FD = 1, 2
_SIZES = {8: 0x18, 4: 0x00, 2: 0x08, 1: 0x10}
_OPERATIONS = {
    "+=": 0x00, "-=": 0x10, "*=": 0x20, "|=": 0x40, "&=": 0x50,
    "<<=": 0x60, ">>=": 0x70, "^=": 0xA0,
}  # fmt: skip
# The comparisons are unsigned, and "&" holds if the operands have a bit in common.
_CONDITIONS = {"==": 0x10, ">": 0x20, "&": 0x40, "!=": 0x50, "<": 0xA0}


class Field(NamedTuple):
    """The position of a member within a structure, in bytes."""

    offset: int
    size: int

    @property
    def end(self) -> int:
        return self.offset + self.size


class Register(enum.Enum):
    """A register. Calls return R0 and overwrite R1 to R5; R10 points to the end of the stack."""

    R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, R10 = range(11)

    def __getitem__(self, field: Field) -> Memory:
        return Memory(self, field.offset, field.size)


R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, STACK = Register


class Memory:
    """The ``size`` bytes at an ``offset`` from the pointer in a register."""

    def __init__(self, base: Register, offset: int, size: int) -> None:
        self.base, self.offset, self.size = base, offset, size

    def __getitem__(self, field: Field) -> Memory:
        return Memory(self.base, self.offset + field.offset, field.size)


class Pointer(NamedTuple):
    """An operand for the address of a field."""

    target: Memory


class MapReference(NamedTuple):
    """An operand for a map or, with ``is_value``, for the address of an array's only value."""

    fd: int
    is_value: bool = False


class Label:
    """The target of jumps, whose position `Assembler.place` defines."""


Operand = int | Register | Memory | Pointer | MapReference


class Assembler:
    """A program under construction."""

    def __init__(self) -> None:
        self._code: list[tuple[int, int, int | Label, int]] = []
        self._positions: dict[Label, int] = {}

    def move(self, target: Register | Memory, source: Operand) -> None:
        """Assign an operand. Memory of any size can be copied, or cleared with 0."""
        if isinstance(target, Register):
            self._move_to_register(target, source)
            return
        for word, value in _split_words(target, source):
            if isinstance(value, int):
                self._emit(_STORE_IMMEDIATE | _SIZES[word.size], word.base, R0, word.offset, value)
            else:
                register = self._fetch(value, R1)
                self._emit(_STORE | _SIZES[word.size], word.base, register, word.offset)

    def compute(self, target: Register, operation: str, operand: Operand) -> None:
        """Apply an augmented assignment, such as "+=", to all 64 bits of a register."""
        self._emit_binary(_ALU64 | _OPERATIONS[operation], target, operand)

    def add_atomically(self, target: Memory, operand: Operand) -> None:
        """Add to a counter of 64 bits."""
        self._emit(_ATOMIC_ADD, target.base, self._fetch(operand, R1), target.offset)

    def convert_to_big_endian(self, target: Register) -> None:
        """Reduce a register to 16 bits in network byte order."""
        self._emit(_TO_BIG_ENDIAN, target, immediate=16)

    def place(self, label: Label) -> None:
        """Make the jumps to ``label`` continue with the next instruction."""
        self._positions[label] = len(self._code)

    def jump(self, label: Label) -> None:
        self._emit(_JUMP, offset=label)

    def jump_if(self, left: Operand, condition: str, right: Operand, label: Label) -> None:
        """Jump if a condition holds. With "!=", the operands may be memory of any size."""
        pairs = _split_words(left, right) if isinstance(left, Memory) else [(left, right)]
        assert len(pairs) == 1 or condition == "!=", "only inequality can be tested word by word"
        for one, other in pairs:
            self._emit_binary(_JUMP | _CONDITIONS[condition], self._fetch(one, R1), other, label)

    @contextlib.contextmanager
    def unless(self, left: Operand, condition: str, right: Operand) -> Iterator[None]:
        """Skip the instructions of the `with` block if a condition holds."""
        self.jump_if(left, condition, right, end := Label())
        yield
        self.place(end)

    def call(self, helper: int, *arguments: Operand) -> Register:
        """Call a kernel helper, and return R0. The arguments are assigned in order, from R1."""
        for register, argument in zip((R1, R2, R3, R4, R5), arguments, strict=False):
            self.move(register, argument)
        self._emit(_CALL, immediate=helper)
        return R0

    def exit(self, result: Operand) -> None:
        self.move(R0, result)
        self._emit(_EXIT)

    def assemble(self) -> bytes:
        """Return the machine code. Raises KeyError if a label has not been placed."""
        return b"".join(
            _INSTRUCTION.pack(opcode, registers, self._resolve(offset, position), immediate)
            for position, (opcode, registers, offset, immediate) in enumerate(self._code)
        )

    def _resolve(self, offset: int | Label, position: int) -> int:
        return offset if isinstance(offset, int) else self._positions[offset] - position - 1

    def _move_to_register(self, target: Register, source: Operand) -> None:
        if isinstance(source, Memory):
            self._emit(_LOAD | _SIZES[source.size], target, source.base, source.offset)
        elif isinstance(source, Pointer):
            self.move(target, source.target.base)
            self.compute(target, "+=", source.target.offset)
        elif isinstance(source, MapReference):
            kind = _MAP_VALUE_BY_FD if source.is_value else _MAP_BY_FD
            self._emit_wide(target, kind, source.fd)
        elif isinstance(source, int) and not -(2**31) <= source < 2**31:
            self._emit_wide(target, 0, source)
        elif source is not target:
            self._emit_binary(_ALU64 | _MOVE, target, source)

    def _fetch(self, operand: Operand, scratch: Register) -> Register:
        """Return a register that holds the operand, which is ``scratch`` if it must be loaded."""
        if isinstance(operand, Register):
            return operand
        self.move(scratch, operand)
        return scratch

    def _emit_binary(
        self, opcode: int, left: Register, right: Operand, offset: int | Label = 0
    ) -> None:
        if isinstance(right, int):
            self._emit(opcode, left, R0, offset, right)
        else:
            self._emit(opcode | _FROM_REGISTER, left, self._fetch(right, R2), offset)

    def _emit_wide(self, target: Register, kind: int, value: int) -> None:
        low, high = struct.unpack("<ii", value.to_bytes(8, "little"))
        self._code += [(_LOAD_WIDE, kind << 4 | target.value, 0, low), (0, 0, 0, high)]

    def _emit(
        self,
        opcode: int,
        target: Register = R0,
        source: Register = R0,
        offset: int | Label = 0,
        immediate: int = 0,
    ) -> None:
        self._code.append((opcode, source.value << 4 | target.value, offset, immediate))


def _split_words(memory: Memory, other: Operand) -> list[tuple[Memory, Operand]]:
    """Pair the largest aligned words of ``memory`` with those of ``other``, or with its value."""
    numbers = memory.offset, memory.size, other.offset if isinstance(other, Memory) else 0
    size = next(size for size in _SIZES if not any(number % size for number in numbers))
    if isinstance(other, Memory):
        assert other.size == memory.size, "both operands must have the same size"
    else:
        assert size == memory.size or other == 0, "a value needs one aligned word"
    words = (Field(offset, size) for offset in range(0, memory.size, size))
    return [(memory[word], other[word] if isinstance(other, Memory) else other) for word in words]
