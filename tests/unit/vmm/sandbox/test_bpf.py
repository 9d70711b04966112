"""The assembler turns labels into jump offsets, and rejects a label that it cannot resolve."""

import ctypes
import struct

import pytest

from formation.core.linux.syscalls import FilterProgram
from formation.vmm.sandbox.bpf import JUMP, JUMP_IF_EQUAL, NEXT, ClassicStep, Label, Step, assemble, assemble_classic

START, END = Label("start"), Label("end")
EXIT, TO_END = (0x95, 0, 0, 0, 0), (JUMP, 0, 0, END, 0)
RETURN, CLASSIC_TO_END = (0x06, 1), (0x15, 7, END, NEXT)


def instructions_of(program: FilterProgram) -> list[tuple[int, ...]]:
    count, address = struct.unpack("HP", bytes(program))
    return list(struct.iter_unpack("=HBBI", ctypes.string_at(address, 8 * count)))


def test_offsets_count_instructions_and_not_labels() -> None:
    code = assemble(
        [START, (JUMP_IF_EQUAL, 2, 0, END, 7), (0x61, 2, 1, -4, 0), Label("end"), (JUMP, 0, 0, START, 0), END, EXIT]
    )
    assert list(struct.iter_unpack("<BBhi", code)) == [(0x15, 2, 2, 7), (0x61, 0x12, -4, 0), (0x05, 0, -3, 0), (0x95, 0, 0, 0)]


def test_a_classic_jump_has_two_labels() -> None:
    program = assemble_classic([(0x15, 7, END, START), (0x15, 8, NEXT, END), START, RETURN, END, RETURN])
    assert instructions_of(program) == [(0x15, 2, 1, 7), (0x15, 0, 1, 8), (0x06, 0, 0, 1), (0x06, 0, 0, 1)]


def test_the_longest_jumps_fit() -> None:
    assert struct.unpack_from("<BBhi", assemble([TO_END, *[EXIT] * 32767, END, EXIT])) == (0x05, 0, 32767, 0)
    assert instructions_of(assemble_classic([CLASSIC_TO_END, *[RETURN] * 255, END, RETURN]))[0] == (0x15, 255, 0, 7)


@pytest.mark.parametrize(
    ("program", "problem"),
    [
        ([TO_END, Label("end"), EXIT], "unknown"),
        ([END, EXIT, END, EXIT], "defined twice"),
        ([TO_END, EXIT, END], "after the last instruction"),
        ([TO_END, *[EXIT] * 32768, END, EXIT], "out of range"),
    ],
)
def test_a_bad_label_is_rejected(program: list[Step], problem: str) -> None:
    with pytest.raises(ValueError, match=f"'end' is {problem}"):
        assemble(program)


@pytest.mark.parametrize("program", [[END, CLASSIC_TO_END, RETURN], [CLASSIC_TO_END, *[RETURN] * 256, END, RETURN]])
def test_a_classic_jump_goes_neither_back_nor_far(program: list[ClassicStep]) -> None:
    with pytest.raises(ValueError, match="'end' is out of range"):
        assemble_classic(program)
