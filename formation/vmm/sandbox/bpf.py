"""Assembles BPF programs whose jumps name labels, and attaches eBPF programs to a cgroup; they are freed with the cgroup.

The guard loads this module, so it imports only cheap standard modules. Sources: bpf(2); Linux, include/uapi/linux/bpf.h.
"""

import ctypes
import os
import struct

from formation.core.linux.architecture import host_architecture
from formation.core.linux.syscalls import FilterProgram, OwnedFd

_MAP_CREATE, _PROG_LOAD, _PROG_ATTACH, _PROG_DETACH, _PROG_GET_FD_BY_ID, _PROG_QUERY = 0, 5, 8, 9, 13, 16
_MAP_LOOKUP, _MAP_NEXT_KEY, _MAP_GET_FD_BY_ID, _GET_INFO = 1, 4, 14, 15
_MAP_TYPE_ARRAY, _MAP_TYPE_LRU_HASH = 2, 9
# BPF_F_ALLOW_MULTI: programs attached to parent cgroups run too.
_ALLOW_MULTI = 2
# BPF_CGROUP_MAX_PROGS.
_ATTACHED_COUNT_MAX = 64

# The opcodes of eBPF's jumps. These compare a register with the immediate, or with the source register.
JUMP, JUMP_IF_EQUAL, JUMP_IF_UNEQUAL_32 = 0x05, 0x15, 0x56
JUMP_IF_ABOVE_REGISTER, JUMP_IF_AT_LEAST_REGISTER = 0x2D, 0x3D
# The offsets that a jump can hold.
_OFFSETS, _CLASSIC_OFFSETS = range(-(2**15), 2**15), range(2**8)


class Label:
    """Marks the next instruction of a program. Labels are compared by identity, so each copy of a fragment can have its own."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name


NEXT = Label("next")
"""The instruction after a jump, in any program."""

Step = tuple[int, int, int, int | Label, int] | Label
"""A label, or a struct bpf_insn: (opcode, destination register, source register, offset or a jump's label, immediate)."""
ClassicStep = tuple[int, int] | tuple[int, int, Label, Label] | Label
"""A label, or an instruction of classic BPF: (opcode, operand), and for a jump its labels if true and if false."""


def assemble(program: list[Step]) -> bytes:
    """Return the instructions of an eBPF program. Raises `ValueError` for an unknown, duplicate or out-of-range label."""
    positions = _locate_labels(program)
    instructions = [step for step in program if not isinstance(step, Label)]
    code = bytearray()
    for position, (opcode, destination, source, operand, immediate) in enumerate(instructions):
        offset = _jump_offset(operand, positions, position, _OFFSETS) if isinstance(operand, Label) else operand
        code += struct.pack("<BBhI", opcode, source << 4 | destination, offset, immediate & 0xFFFF_FFFF)
    return bytes(code)


def assemble_classic(program: list[ClassicStep]) -> FilterProgram:
    """Return a classic BPF program, as seccomp takes it. Raises as `assemble`."""
    positions = _locate_labels(program)
    instructions = [step for step in program if not isinstance(step, Label)]
    code = []
    for position, instruction in enumerate(instructions):
        opcode, operand = instruction[:2]
        labels = instruction[2:] or (NEXT, NEXT)
        if_true, if_false = (_jump_offset(label, positions, position, _CLASSIC_OFFSETS) for label in labels)
        code.append((opcode, if_true, if_false, operand))
    return FilterProgram(*code)


def _locate_labels(program: list[Step] | list[ClassicStep]) -> dict[Label, int]:
    """Return the number of instructions before each label."""
    positions: dict[Label, int] = {}
    for index, step in enumerate(program):
        if not isinstance(step, Label):
            continue
        if step in positions or step is NEXT:
            raise ValueError(f"the BPF label {step.name!r} is defined twice")
        positions[step] = index - len(positions)
    if program and isinstance(program[-1], Label):
        raise ValueError(f"the BPF label {program[-1].name!r} is after the last instruction")
    return positions


def _jump_offset(label: Label, positions: dict[Label, int], jump_position: int, allowed: range) -> int:
    """The kernel counts an offset from the instruction after the jump."""
    if label is NEXT:
        return 0
    if label not in positions:
        raise ValueError(f"the BPF label {label.name!r} is unknown")
    offset = positions[label] - (jump_position + 1)
    if offset not in allowed:
        raise ValueError(f"the BPF label {label.name!r} is out of range")
    return offset


def attach(group_fd: int, program: list[Step], *, kind: int, place: int) -> None:
    """Load a program and attach it to a cgroup.

    Args:
      kind: the BPF_PROG_TYPE_* value.
      place: the BPF_CGROUP_* attach type.

    Raises:
      OSError: the kernel lacks support, or this process lacks permission.
    """
    code = assemble(program)
    steps, licence = ctypes.create_string_buffer(code, len(code)), ctypes.create_string_buffer(b"Apache-2.0")
    # prog_type, insn_cnt, insns, license, log_level, log_size, log_buf, kern_version, prog_flags, prog_name, prog_ifindex,
    # expected_attach_type.
    load = struct.pack(
        "<IIQQIIQII16sII",
        *(kind, len(code) // 8, ctypes.addressof(steps), ctypes.addressof(licence)),
        *(0, 0, 0, 0, 0, b"formation", 0, place),
    )
    with OwnedFd(_bpf(_PROG_LOAD, load)) as program_fd:
        # target_fd, attach_bpf_fd, attach_type, attach_flags.
        _bpf(_PROG_ATTACH, struct.pack("<IIII", group_fd, program_fd, place, _ALLOW_MULTI))


def attached_ids(group_fd: int, *, place: int) -> list[int]:
    """Return the ids of a cgroup's programs of an attach type, oldest first. Raises as `attach`."""
    found = (ctypes.c_uint32 * _ATTACHED_COUNT_MAX)()
    # target_fd, attach_type, query_flags, attach_flags, prog_ids, prog_cnt, and space for the kernel's further results.
    _bpf(_PROG_QUERY, struct.pack("<IIIIQI36x", group_fd, place, 0, 0, ctypes.addressof(found), len(found)))
    return [each for each in found if each]


def detach(group_fd: int, program_id: int, *, place: int) -> None:
    """Undo `attach`, and raise as it does."""
    with OwnedFd(_bpf(_PROG_GET_FD_BY_ID, struct.pack("<I", program_id))) as program_fd:
        _bpf(_PROG_DETACH, struct.pack("<III", group_fd, program_fd, place))


def make_value_map() -> int:
    """Create a map with a single 8-byte value, initially zero, and return its descriptor. Raises as `attach`."""
    # map_type, key_size, value_size, max_entries, map_flags.
    return _bpf(_MAP_CREATE, struct.pack("<IIIII", _MAP_TYPE_ARRAY, 4, 8, 1, 0))


def make_lru_map(count_max: int) -> int:
    """Create an LRU hash map with 8-byte keys and values, and return its descriptor. Raises as `attach`."""
    return _bpf(_MAP_CREATE, struct.pack("<IIIII", _MAP_TYPE_LRU_HASH, 8, 8, count_max, 0))


def read_first_map(program_id: int, *, count_max: int) -> dict[bytes, int]:
    """Return the entries of the first map that a program uses, which `make_lru_map` has made. Raises as `attach`."""
    map_id = ctypes.c_uint32()
    # struct bpf_prog_info, up to nr_map_ids and map_ids.
    info = ctypes.create_string_buffer(struct.pack("<52xIQ", 1, ctypes.addressof(map_id)), 64)
    with OwnedFd(_bpf(_PROG_GET_FD_BY_ID, struct.pack("<I", program_id))) as program_fd:
        _bpf(_GET_INFO, struct.pack("<IIQ", program_fd, len(info), ctypes.addressof(info)))
    entries: dict[bytes, int] = {}
    if not map_id.value:
        return entries
    key, value = ctypes.create_string_buffer(8), ctypes.c_uint64()
    with OwnedFd(_bpf(_MAP_GET_FD_BY_ID, struct.pack("<I", map_id.value))) as map_fd:
        for index in range(count_max):
            try:
                # map_fd, key, and next_key or value.
                _bpf(_MAP_NEXT_KEY, struct.pack("<I4xQQ", map_fd, ctypes.addressof(key) if index else 0, ctypes.addressof(key)))
                _bpf(_MAP_LOOKUP, struct.pack("<I4xQQ", map_fd, ctypes.addressof(key), ctypes.addressof(value)))
            except FileNotFoundError:
                break
            entries[key.raw] = value.value
    return entries


def _bpf(command: int, attributes: bytes) -> int:
    number = host_architecture().calls["bpf"]
    libc = ctypes.CDLL(None, use_errno=True)
    result = int(libc.syscall(ctypes.c_long(number), command, ctypes.create_string_buffer(attributes), len(attributes)))
    if result < 0:
        raise OSError(ctypes.get_errno(), f"bpf: {os.strerror(ctypes.get_errno())}")
    return result
