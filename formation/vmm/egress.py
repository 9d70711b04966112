"""Keeps a VM's process off the services that listen on its machine's loopback addresses.

Guests reach the world through sockets of their hypervisor (libslirp), and would reach 127.0.0.1 as 10.0.2.2; people let
things listen there that trust whoever comes. Rules: (1) answers to who connects *to* the VM's published ports pass; (2) so do
questions to port 53, for the machine's own resolver may listen there.

Theory of operation. Four small programs (`bpf`) look at each address that a process of the VM's control group connects or
sends to.
Source: Linux, include/uapi/linux/bpf.h (struct bpf_sock_addr).
"""

import os
import struct

from formation.vmm import bpf

_TYPE_CGROUP_SOCK_ADDR = 18
_CONNECT4, _CONNECT6, _SENDMSG4, _SENDMSG6 = 10, 11, 14, 15
# Offsets in struct bpf_sock_addr; all values there are in network byte order, both machines little-endian.
_IP4, _IP6, _PORT = 4, 8, 24
_LOOPBACK_BYTE, _MAPPED_WORD, _ONE_WORD, _DNS_PORT = 127, 0xFFFF0000, 0x01000000, 0x3500

# Operation codes: r2 = *(u32 *)(r1 + value); r2 &= value; jump if w2 == value, if w2 != value; r0 = value; exit.
_LOAD, _AND, _IF, _IF_NOT, _RETURN, _EXIT = 0x61, 0x57, 0x16, 0x56, 0xB7, 0x95

# Steps (code, value, where to jump), and places to jump to. 0 refuses with EPERM.
_END = (
    "loopback",
    *((_LOAD, _PORT, ""), (_IF, _DNS_PORT, "other")),
    *((_RETURN, 0, ""), (_EXIT, 0, "")),
    "other",
    *((_RETURN, 1, ""), (_EXIT, 0, "")),
)
_IP4_PROGRAM = ((_LOAD, _IP4, ""), (_AND, 0xFF, ""), (_IF_NOT, _LOOPBACK_BYTE, "other"), *_END)
# ::1 and ::ffff:127.0.0.0/104.
_IP6_PROGRAM = (
    *((_LOAD, _IP6, ""), (_IF_NOT, 0, "other")),
    *((_LOAD, _IP6 + 4, ""), (_IF_NOT, 0, "other")),
    *((_LOAD, _IP6 + 8, ""), (_IF, _MAPPED_WORD, "mapped"), (_IF_NOT, 0, "other")),
    *((_LOAD, _IP6 + 12, ""), (_IF, _ONE_WORD, "loopback"), (_IF_NOT, _ONE_WORD, "other")),
    "mapped",
    *((_LOAD, _IP6 + 12, ""), (_AND, 0xFF, ""), (_IF_NOT, _LOOPBACK_BYTE, "other")),
    *_END,
)

_PROGRAMS = {_CONNECT4: _IP4_PROGRAM, _SENDMSG4: _IP4_PROGRAM, _CONNECT6: _IP6_PROGRAM, _SENDMSG6: _IP6_PROGRAM}


def keep_off(group: str) -> None:
    """Refuse what the processes of that control group connect or send to loopback addresses; they get EPERM.

    Raises:
      OSError: the kernel cannot, or this process may not.
    """
    group_fd = os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for place, program in _PROGRAMS.items():
            bpf.attach(group_fd, _assemble(program), kind=_TYPE_CGROUP_SOCK_ADDR, place=place)
    finally:
        os.close(group_fd)


def _assemble(program: "tuple[str | tuple[int, int, str], ...]") -> bytes:
    """Struct bpf_insn for each step; a jump counts from the next one."""
    places: dict[str, int] = {}
    steps: list[tuple[int, int, str]] = []
    for step in program:
        if isinstance(step, str):
            places[step] = len(steps)
        else:
            steps.append(step)
    code = b""
    for index, (operation, value, place) in enumerate(steps):
        # Registers: source in the upper half, what is changed or compared in the lower.
        if operation == _LOAD:
            code += struct.pack("<BBhI", operation, 0x12, value, 0)
        else:
            register = 0 if operation in (_RETURN, _EXIT) else 2
            code += struct.pack("<BBhI", operation, register, places[place] - index - 1 if place else 0, value)
    return code
