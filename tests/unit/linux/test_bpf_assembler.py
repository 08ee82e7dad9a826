"""The eBPF assembler's encodings (RFC 9669)."""

import pytest

from meshnet.linux.bpf.assembler import (
    R0,
    R3,
    R6,
    STACK,
    Assembler,
    Field,
    Label,
    MapReference,
    Pointer,
)


def list_instructions(program):
    code = program.assemble()
    return [code[at : at + 8].hex(" ", 4) for at in range(0, len(code), 8)]


@pytest.mark.parametrize(
    ("method", "operands", "expected"),
    [
        ("move", (R0, -1), ["b7000000 ffffffff"]),
        ("move", (R3, R6), ["bf630000 00000000"]),
        ("move", (R3, R3), []),
        ("move", (R3, 0x1_8000_0002), ["18030000 02000080", "00000000 01000000"]),
        ("move", (R3, MapReference(7)), ["18130000 07000000", "00000000 00000000"]),
        ("move", (R3, MapReference(7, is_value=True)), ["18230000 07000000", "00000000 00000000"]),
        ("move", (R0, R6[Field(4, 2)]), ["69600400 00000000"]),
        ("move", (R3, Pointer(STACK[Field(-8, 4)])), ["bfa30000 00000000", "07030000 f8ffffff"]),
        ("move", (STACK[Field(-8, 1)], 5), ["720af8ff 05000000"]),
        ("move", (R6[Field(8, 8)][Field(4, 4)], R3), ["63360c00 00000000"]),
        ("move", (STACK[Field(-16, 16)], 0), ["7a0af0ff 00000000", "7a0af8ff 00000000"]),
        ("compute", (R3, ">>=", 4), ["77030000 04000000"]),
        ("compute", (R3, "^=", R6[Field(0, 4)]), ["61620000 00000000", "af230000 00000000"]),
        ("add_atomically", (R6[Field(16, 8)], 1), ["b7010000 01000000", "db161000 00000000"]),
        ("convert_to_big_endian", (R3,), ["dc030000 10000000"]),
        ("call", (23, R6, 0), ["bf610000 00000000", "b7020000 00000000", "85000000 17000000"]),
        ("exit", (R0,), ["95000000 00000000"]),
    ],
)
def test_encoding(method, operands, expected):
    getattr(program := Assembler(), method)(*operands)
    assert list_instructions(program) == expected


def test_copy_uses_the_words_that_are_aligned_on_both_sides():
    (program := Assembler()).move(STACK[Field(-8, 8)], R6[Field(4, 8)])
    assert list_instructions(program) == [
        *("61610400 00000000", "631af8ff 00000000"),
        *("61610800 00000000", "631afcff 00000000"),
    ]


def test_jumps_count_both_halves_of_a_wide_instruction():
    program = Assembler()
    program.place(start := Label())
    with program.unless(R0, ">", 9):
        program.move(R0, 2**40)
    program.jump(start)
    first, *_, last = list_instructions(program)
    assert (first, last) == ("25000200 09000000", "0500fcff 00000000")


def test_each_word_of_a_comparison_jumps_to_the_label():
    program = Assembler()
    program.jump_if(R6[Field(0, 16)], "!=", STACK[Field(-16, 16)], end := Label())
    program.place(end)
    assert list_instructions(program)[2::3] == ["5d210300 00000000", "5d210000 00000000"]


def test_operands_that_no_instruction_can_express_are_rejected():
    program, wide = Assembler(), R6[Field(0, 16)]
    with pytest.raises(AssertionError):
        program.jump_if(wide, "==", wide, Label())
    with pytest.raises(AssertionError):
        program.move(wide, 1)
    with pytest.raises(AssertionError):
        program.move(wide, R6[Field(16, 8)])
    program.jump(Label())
    with pytest.raises(KeyError):
        program.assemble()
