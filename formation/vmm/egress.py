"""Keeps a VM's process to the addresses that its guest may reach; which those are, `net.reach` says.

Guests reach the world through sockets of their hypervisor (libslirp), and so would reach whatever its machine does. Rules: (1)
answers to who comes *to* the VM's published ports pass; (2) nothing goes by IPv6, which guests have on the mesh only; (3)
there is TCP and UDP, and pings, which are not looked at.

Theory of operation. Small programs (`bpf`) look at each address that a process of the VM's control group connects or sends to.
Answers by TCP are not looked at. Of UDP one more program notes who was heard from, and there it may send.
Source: Linux, include/uapi/linux/bpf.h (struct bpf_sock_addr).
"""

import os

from formation.vmm import bpf

# Askers of its published UDP ports that wait for an answer; those heard longest ago are forgotten first.
HEARD_COUNT_MAX = 4096
# As long as NATs wait for an answer (RFC 4787), in units of 2^30 ns: the sender of a datagram may be forged.
HEARD_S = 120

_TYPE_CGROUP_SOCK, _TYPE_CGROUP_SOCK_ADDR = 9, 18
_SOCK_CREATE = 2
_CONNECT4, _CONNECT6, _SENDMSG4, _SENDMSG6, _RECVMSG4 = 10, 11, 14, 15, 19
# Offsets in struct bpf_sock_addr; all values there are in network byte order.
_IP4, _PORT = 4, 24
_PASS = [(0xB7, 0, 0, 0, 1), (0x95, 0, 0, 0, 0)]
_REFUSE = [(0xB7, 0, 0, 0, 0), (0x95, 0, 0, 0, 0)]
"""With EPERM."""
_KNOWN_PROTOCOLS = [
    (0x61, 2, 1, 12, 0),  # r2 = the protocol, of struct bpf_sock
    *((0x15, 2, 0, 4 - index, protocol) for index, protocol in enumerate((1, 6, 17))),  # ICMP, TCP, UDP: on to the end
    *_REFUSE,
    *_PASS,
]
_READ_PLACE = [
    (0x61, 6, 1, _IP4, 0),  # r6 = the address
    (0xDC, 6, 0, 0, 32),  # - as a number
    (0x61, 7, 1, _PORT, 0),  # r7 = the port
    (0xDC, 7, 0, 0, 16),
]


def restrict(group: str, rules: list[str]) -> None:
    """Hold the processes of that control group to these rules.

    Args:
      rules: `ADDRESS/MASK/PORT/PASSES`, all numbers, port 0 for any. The first that fits counts; without one it passes.

    Raises:
      OSError: the kernel cannot, or this process may not.
    """
    group_fd = os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        bpf.attach(group_fd, _KNOWN_PROTOCOLS, kind=_TYPE_CGROUP_SOCK, place=_SOCK_CREATE)
        heard_fd = bpf.make_recent(HEARD_COUNT_MAX)
        try:
            for place, steps in _programs(rules, heard_fd).items():
                bpf.attach(group_fd, steps, kind=_TYPE_CGROUP_SOCK_ADDR, place=place)
        finally:
            os.close(heard_fd)
    finally:
        os.close(group_fd)


def _programs(rules: list[str], heard_fd: int) -> dict[int, list[bpf.Step]]:
    judge = [step for rule in rules for step in _rule(*map(int, rule.split("/")))] + _PASS
    key = [
        (0x85, 0, 0, 0, 5),  # r8 = bpf_ktime_get_ns() >> 30
        (0x77, 0, 0, 0, 30),
        (0xBF, 8, 0, 0, 0),
        (0x63, 10, 6, -8, 0),  # address and port, on the stack
        (0x63, 10, 7, -4, 0),
        (0x18, 1, 1, 0, heard_fd),  # r1 = those that were heard, in two steps
        (0x00, 0, 0, 0, 0),
        (0xBF, 2, 10, 0, 0),  # r2 = that place on the stack
        (0x07, 2, 0, 0, -8),
    ]
    note = [
        (0x07, 8, 0, 0, HEARD_S),  # until when, on the stack
        (0x7B, 10, 8, -16, 0),
        (0xBF, 3, 10, 0, 0),  # r3 = that place
        (0x07, 3, 0, 0, -16),
        (0xB7, 4, 0, 0, 0),
        (0x85, 0, 0, 0, 2),  # bpf_map_update_elem(r1, r2, r3, BPF_ANY)
    ]
    pass_if_heard = [
        (0x85, 0, 0, 0, 1),  # r0 = bpf_map_lookup_elem(r1, r2)
        (0x15, 0, 0, 2 + len(_PASS), 0),  # if there is one
        (0x79, 0, 0, 0, 0),
        (0x2D, 8, 0, len(_PASS), 0),  # and its time is not over
        *_PASS,
    ]
    return {
        _CONNECT4: [*_READ_PLACE, *judge],
        _SENDMSG4: [*_READ_PLACE, *key, *pass_if_heard, *judge],
        _RECVMSG4: [*_READ_PLACE, *key, *note, *_PASS],
        _CONNECT6: _REFUSE,
        _SENDMSG6: _REFUSE,
    }


def _rule(address: int, mask: int, port: int, passes: int) -> list[bpf.Step]:
    """Steps that end the program where the rule fits."""
    rest = _PASS if passes else _REFUSE
    if port:
        rest = [(0x56, 7, 0, len(rest), port), *rest]  # if w7 != port: on to the next
    # if w6 & mask != address: the same
    return [(0xBC, 2, 6, 0, 0), (0x54, 2, 0, 0, mask), (0x56, 2, 0, len(rest), address), *rest]
