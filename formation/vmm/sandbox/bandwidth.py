"""Limits a VM's bandwidth in each direction by dropping excess packets, which slows the senders down.

Guest traffic uses the hypervisor's sockets, so it is attributed by cgroup. Mesh traffic uses no socket; the mesh fabric limits
it.

Each packet costs its transmission time at the configured rate. A BPF map holds the time until which the link is busy, and a
packet that arrives earlier is dropped. An idle link allows a burst of BURST_NS. Large segments count by their full size.

Sources: the generic cell rate algorithm (ITU-T I.371); Linux, samples/bpf/hbm.c.
"""

import os

from formation.core.linux.syscalls import OwnedFd
from formation.vmm.sandbox import bpf

# A continental round trip. With a shorter burst, TCP would not reach the rate.
BURST_NS = 100_000_000
_TYPE_CGROUP_SKB = 8
_INGRESS, _EGRESS = 0, 1
# An egress drop signals congestion to TCP at once; an ingress drop appears as packet loss.
_DROP = {_INGRESS: 0, _EGRESS: 2}
# Costs are nanoseconds per byte, times 1024. At 1 Mbit/s a byte takes 8000 ns.
_COST_SHIFT = 10
_COST_OF_MBIT = 8_000 << _COST_SHIFT


def limit(group: str, mbit: int) -> None:
    """Limit a cgroup to `mbit` Mbit/s in each direction. Raises `OSError` if the kernel does not allow it."""
    with OwnedFd(os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as group_fd:
        for place in (_INGRESS, _EGRESS):
            with OwnedFd(bpf.make_value_map()) as word_fd:
                code = _program(word_fd, max(_COST_OF_MBIT // mbit, 1), _DROP[place])
                bpf.attach(group_fd, code, kind=_TYPE_CGROUP_SKB, place=place)


def _program(word_fd: int, cost: int, drop: int) -> list[bpf.Step]:
    check, exceeded = bpf.Label("check"), bpf.Label("exceeded")
    # r1 holds the packet. A call returns in r0 and clobbers r1 to r5.
    return [
        (0xBF, 6, 1, 0, 0),  # r6 = packet
        (0x85, 0, 0, 0, 5),  # r0 = bpf_ktime_get_ns()
        (0x18, 7, 2, 0, word_fd),  # r7 = address of busy_until (two instructions)
        (0x00, 0, 0, 0, 0),
        (0x79, 8, 7, 0, 0),  # r8 = busy_until
        (0xBF, 2, 0, 0, 0),  # r2 = r0
        (0x17, 2, 0, 0, BURST_NS),  # r2 -= BURST_NS
        (bpf.JUMP_IF_AT_LEAST_REGISTER, 8, 2, check, 0),  # if r8 < r2: the link was idle
        (0x7B, 7, 2, 0, 0),  # - busy_until = r2
        (0xBF, 8, 2, 0, 0),  # - r8 = r2
        check,
        (bpf.JUMP_IF_ABOVE_REGISTER, 8, 0, exceeded, 0),  # if r8 <= r0: the link is free
        (0x61, 1, 6, 0, 0),  # - r1 = the packet's length
        (0x27, 1, 0, 0, cost),  # - r1 *= cost
        (0x77, 1, 0, 0, _COST_SHIFT),  # - r1 >>= _COST_SHIFT
        (0xDB, 7, 1, 0, 0),  # - busy_until += r1, atomically
        (0xB7, 0, 0, 0, 1),  # - pass
        (0x95, 0, 0, 0, 0),
        exceeded,
        (0xB7, 0, 0, 0, drop),
        (0x95, 0, 0, 0, 0),
    ]
