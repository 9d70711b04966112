"""A seccomp filter with the effect of Docker's default profile.

Docker lists what is allowed. This lists what is denied, and denies all calls that are newer than the list. It is compiled here,
because crun would do that again at every start.
Sources: seccomp(2); Docker, "Seccomp security profiles".
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Iterator

from formation.core.linux.architecture import AMD64, ARM64, Architecture

_AUDIT_I386, _AUDIT_ARM = 0x4000_0003, 0x4000_0028
_ABIS = (AMD64.audit_number, _AUDIT_I386, ARM64.audit_number, _AUDIT_ARM)
_ABI_OF_32_BITS = {AMD64: _AUDIT_I386, ARM64: _AUDIT_ARM}
# A call's number in each of `_ABIS` that has it, and the capabilities of which any allows the call.
_DENIED: dict[str, tuple[tuple[int | None, ...], tuple[str, ...]]] = {
    "add_key": ((248, 286, 217, 309), ()),
    "keyctl": ((250, 288, 219, 311), ()),
    "request_key": ((249, 287, 218, 310), ()),
    "io_uring_setup": ((425, 425, 425, 425), ()),
    "io_uring_enter": ((426, 426, 426, 426), ()),
    "io_uring_register": ((427, 427, 427, 427), ()),
    "sysfs": ((139, 135, None, 135), ()),
    "ustat": ((136, 62, None, 62), ()),
    "uselib": ((134, 86, None, 86), ()),
    "vm86": ((None, 166, None, None), ()),
    "vm86old": ((None, 113, None, None), ()),
    "userfaultfd": ((323, 374, 282, 388), ()),
    "migrate_pages": ((256, 294, 238, 400), ()),
    "move_pages": ((279, 317, 239, 344), ()),
    "unshare": ((272, 310, 97, 337), ("SYS_ADMIN",)),
    "setns": ((308, 346, 268, 375), ("SYS_ADMIN",)),
    "fanotify_init": ((300, 338, 262, 367), ("SYS_ADMIN",)),
    "open_tree": ((428, 428, 428, 428), ("SYS_ADMIN",)),
    "mount": ((165, 21, 40, 21), ("SYS_ADMIN",)),
    "umount": ((None, 22, None, None), ("SYS_ADMIN",)),
    "umount2": ((166, 52, 39, 52), ("SYS_ADMIN",)),
    "move_mount": ((429, 429, 429, 429), ("SYS_ADMIN",)),
    "fsopen": ((430, 430, 430, 430), ("SYS_ADMIN",)),
    "fsconfig": ((431, 431, 431, 431), ("SYS_ADMIN",)),
    "fsmount": ((432, 432, 432, 432), ("SYS_ADMIN",)),
    "fspick": ((433, 433, 433, 433), ("SYS_ADMIN",)),
    "mount_setattr": ((442, 442, 442, 442), ("SYS_ADMIN",)),
    "pivot_root": ((155, 217, 41, 218), ("SYS_ADMIN",)),
    "swapon": ((167, 87, 224, 87), ("SYS_ADMIN",)),
    "swapoff": ((168, 115, 225, 115), ("SYS_ADMIN",)),
    "sethostname": ((170, 74, 161, 74), ("SYS_ADMIN",)),
    "setdomainname": ((171, 121, 162, 121), ("SYS_ADMIN",)),
    "lookup_dcookie": ((212, 253, 18, 249), ("SYS_ADMIN",)),
    "quotactl": ((179, 131, 60, 131), ("SYS_ADMIN",)),
    "quotactl_fd": ((443, 443, 443, 443), ("SYS_ADMIN",)),
    "bpf": ((321, 357, 280, 386), ("SYS_ADMIN", "BPF")),
    "perf_event_open": ((298, 336, 241, 364), ("SYS_ADMIN", "PERFMON")),
    "syslog": ((103, 103, 116, 103), ("SYS_ADMIN", "SYSLOG")),
    "kcmp": ((312, 349, 272, 378), ("SYS_PTRACE",)),
    "pidfd_getfd": ((438, 438, 438, 438), ("SYS_PTRACE",)),
    "process_madvise": ((440, 440, 440, 440), ("SYS_PTRACE",)),
    "get_mempolicy": ((239, 275, 236, 320), ("SYS_NICE",)),
    "set_mempolicy": ((238, 276, 237, 321), ("SYS_NICE",)),
    "mbind": ((237, 274, 235, 319), ("SYS_NICE",)),
    "set_mempolicy_home_node": ((450, 450, 450, 450), ("SYS_NICE",)),
    "open_by_handle_at": ((304, 342, 265, 371), ("DAC_READ_SEARCH",)),
    "chroot": ((161, 61, 51, 61), ("SYS_CHROOT",)),
    "reboot": ((169, 88, 142, 88), ("SYS_BOOT",)),
    "kexec_load": ((246, 283, 104, 347), ("SYS_BOOT",)),
    "kexec_file_load": ((320, None, 294, 401), ("SYS_BOOT",)),
    "init_module": ((175, 128, 105, 128), ("SYS_MODULE",)),
    "finit_module": ((313, 350, 273, 379), ("SYS_MODULE",)),
    "delete_module": ((176, 129, 106, 129), ("SYS_MODULE",)),
    "acct": ((163, 51, 89, 51), ("SYS_PACCT",)),
    "iopl": ((172, 110, None, None), ("SYS_RAWIO",)),
    "ioperm": ((173, 101, None, None), ("SYS_RAWIO",)),
    "stime": ((None, 25, None, None), ("SYS_TIME",)),
    "settimeofday": ((164, 79, 170, 79), ("SYS_TIME",)),
    "clock_settime": ((227, 264, 112, 262), ("SYS_TIME",)),
    "clock_settime64": ((None, 404, None, 404), ("SYS_TIME",)),
    "vhangup": ((153, 111, 58, 111), ("SYS_TTY_CONFIG",)),
}
# That of futex_requeue in Linux 6.7. Since 5.1, a new call has the same number everywhere.
_CALL_MAX = 456
# 32-bit ARM has its private calls here, such as set_tls.
_ARM_PRIVATE = 0xF_0000
_CLONE = (56, 120, 220, 120)
_CLONE3 = (435, 435, 435, 435)
_PERSONALITY = (135, 136, 92, 136)
_SOCKET = (41, 359, 198, 281)
_NEW_NAMESPACES = 0x7E02_0000
_AF_VSOCK = 40
_ALLOWED_PERSONALITIES = (0, 8, 0x2_0000, 0x2_0008, 0xFFFF_FFFF)

_Step = tuple[int, int, int, int]
"""The opcode, the steps to skip if true and if false, and the operand."""
_IF_EQUAL, _IF_ABOVE, _IF_ANY_BIT = 0x15, 0x25, 0x45
_LOAD_CALL, _LOAD_ABI, _LOAD_ARGUMENT = ((0x20, 0, 0, offset) for offset in (0, 4, 16))
_ALLOW, _EPERM, _ENOSYS = ((0x06, 0, 0, result) for result in (0x7FFF_0000, 0x5_0001, 0x5_0026))


def seccomp_filter(architecture: Architecture, capabilities: Collection[str]) -> bytes:
    """Return the filter for a container with these capabilities, as an array of `struct sock_filter`."""
    steps = [_LOAD_ABI]
    for abi in (architecture.audit_number, _ABI_OF_32_BITS[architecture]):
        steps += _when(abi, *_rules(_ABIS.index(abi), capabilities))
    return b"".join(struct.pack("<HBBI", *step) for step in (*steps, _EPERM))


def _rules(column: int, capabilities: Collection[str]) -> Iterator[_Step]:
    yield _LOAD_CALL
    if _ABIS[column] == _AUDIT_ARM:
        yield from _when_any_bit(_ARM_PRIVATE, _ALLOW)
    # This includes the numbers of x32, under which a host's kernel may know every call.
    yield from ((_IF_ABOVE, 0, 1, _CALL_MAX), _ENOSYS)
    for numbers, allowing in _DENIED.values():
        if (number := numbers[column]) is not None and not any(name in capabilities for name in allowing):
            yield from _when(number, _EPERM)
    if "SYS_ADMIN" not in capabilities:
        yield from _when(_CLONE[column], _LOAD_ARGUMENT, *_when_any_bit(_NEW_NAMESPACES, _EPERM), _ALLOW)
        # A filter cannot read its flags. With this error, C libraries fall back to clone.
        yield from _when(_CLONE3[column], _ENOSYS)
    yield from _when(_SOCKET[column], _LOAD_ARGUMENT, *_when(_AF_VSOCK, _EPERM), _ALLOW)
    allowed = (step for value in _ALLOWED_PERSONALITIES for step in _when(value, _ALLOW))
    yield from _when(_PERSONALITY[column], _LOAD_ARGUMENT, *allowed, _EPERM)
    yield _ALLOW


def _when(value: int, *steps: _Step) -> tuple[_Step, ...]:
    """Run the steps, which end with a result, if the loaded word has this value."""
    return ((_IF_EQUAL, 0, len(steps), value), *steps)


def _when_any_bit(bits: int, *steps: _Step) -> tuple[_Step, ...]:
    """Like `_when`, if the loaded word has any of these bits."""
    return ((_IF_ANY_BIT, 0, len(steps), bits), *steps)
