"""Limits how much of its machine's line a VM takes, each way: what is beyond is dropped, and its senders slow down.

Guests reach the world through sockets of their hypervisor, whose control group says whose they are. What a guest sends by the
mesh has no socket there: `net.host_fabric` limits that.

Theory of operation. A packet costs the time that the line would need for it at the rate. A word in the kernel says until when
the line is taken; who finds that in the future is too early. A line that was idle may be taken for BURST_NS at once. Large
segments count as what they are cut into later.
Source: the generic cell rate algorithm (ITU-T I.371); Linux, samples/bpf/hbm.c, which limits control groups likewise.
"""

import os

from formation.vmm import bpf

# As long as packets are on their way over a continent and back: shorter, and TCP would not reach the rate.
BURST_NS = 100_000_000
_TYPE_CGROUP_SKB = 8
_INGRESS, _EGRESS = 0, 1
# Of what is sent, TCP is told at once; who receives finds a packet missing.
_DROP = {_INGRESS: 0, _EGRESS: 2}
# Nanoseconds for a byte, times 1024: eight of them for a megabit a second.
_COST_SHIFT = 10
_COST_OF_MBIT = 8_000 << _COST_SHIFT


def limit(group: str, mbit: int) -> None:
    """Limit what the processes of that control group send and receive to so many Mbit/s each.

    Raises:
      OSError: the kernel cannot, or this process may not.
    """
    group_fd = os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        for place in (_INGRESS, _EGRESS):
            word_fd = bpf.make_word()
            try:
                code = _program(word_fd, max(_COST_OF_MBIT // mbit, 1), _DROP[place])
                bpf.attach(group_fd, code, kind=_TYPE_CGROUP_SKB, place=place)
            finally:
                os.close(word_fd)
    finally:
        os.close(group_fd)


def _program(word_fd: int, cost: int, drop: int) -> list[bpf.Step]:
    # The packet comes in r1; a call gives r0 and spoils r1 to r5.
    return [
        (0xBF, 6, 1, 0, 0),  # r6 = packet
        (0x85, 0, 0, 0, 5),  # r0 = bpf_ktime_get_ns()
        (0x18, 7, 2, 0, word_fd),  # r7 = address of the word, in two steps
        (0x00, 0, 0, 0, 0),
        (0x79, 8, 7, 0, 0),  # r8 = until when the line is taken
        (0xBF, 2, 0, 0, 0),  # r2 = r0
        (0x17, 2, 0, 0, BURST_NS),  # r2 -= BURST_NS
        (0x3D, 8, 2, 2, 0),  # if r8 < r2: nobody used it for long
        (0x7B, 7, 2, 0, 0),  # - the word = r2
        (0xBF, 8, 2, 0, 0),  # - r8 = r2
        (0x2D, 8, 0, 6, 0),  # if r8 <= r0: there is room
        (0x61, 1, 6, 0, 0),  # - r1 = the packet's length
        (0x27, 1, 0, 0, cost),  # - r1 *= cost
        (0x77, 1, 0, 0, _COST_SHIFT),  # - r1 >>= _COST_SHIFT
        (0xDB, 7, 1, 0, 0),  # - the word += r1, whoever else does so now
        (0xB7, 0, 0, 0, 1),  # - let it pass
        (0x95, 0, 0, 0, 0),
        (0xB7, 0, 0, 0, drop),
        (0x95, 0, 0, 0, 0),
    ]
