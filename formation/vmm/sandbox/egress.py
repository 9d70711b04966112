"""Restricts the addresses that a VM's hypervisor may connect to, with cgroup BPF programs.

Guests reach the network through their hypervisor's sockets (libslirp), so they could otherwise reach whatever the host can.
`reach_rules` defines the permitted addresses. Responses to clients of published ports are allowed. IPv6 is denied, because
guests use it only on the mesh. Only TCP, UDP and ICMP sockets can be created; ICMP is not filtered, so `OFFLINE` has none.

The programs check the destination of each connect and sendmsg. Accepted TCP connections need no check. For UDP, another program
records recent senders, to which the VM may reply.

Source: Linux, include/uapi/linux/bpf.h (struct bpf_sock_addr).
"""

import os

from formation.core.linux.syscalls import OwnedFd
from formation.vmm.sandbox import bpf

# Recent clients of published UDP ports; the least recently seen is evicted first.
HEARD_COUNT_MAX = 4096
# How long replies are allowed, in units of 2^30 ns, as in NATs (RFC 4787). UDP senders can be forged, so entries expire.
HEARD_S = 120
OFFLINE = "0/0/0/0"
"""The rule that denies every destination."""
SUSPENDED_FILE = "node/egress-suspended"
"""Without BPF, this file in a VM's directory has the effect of `suspend`."""

_TYPE_CGROUP_SOCK, _TYPE_CGROUP_SOCK_ADDR = 9, 18
_SOCK_CREATE = 2
_CONNECT4, _CONNECT6, _SENDMSG4, _SENDMSG6, _RECVMSG4 = 10, 11, 14, 15, 19
# Offsets in struct bpf_sock_addr; all values there are in network byte order.
_IP4, _PORT = 4, 24
_PASS = [(0xB7, 0, 0, 0, 1), (0x95, 0, 0, 0, 0)]
_REFUSE = [(0xB7, 0, 0, 0, 0), (0x95, 0, 0, 0, 0)]
"""Fails the call with EPERM."""
_ICMP, _TCP, _UDP = 1, 6, 17
_READ_PLACE = [
    (0x61, 6, 1, _IP4, 0),  # r6 = the address
    (0xDC, 6, 0, 0, 32),  # - in host byte order
    (0x61, 7, 1, _PORT, 0),  # r7 = the port
    (0xDC, 7, 0, 0, 16),
]


def restrict(group: str, rules: list[str]) -> None:
    """Attach the egress rules to a cgroup. Raises `OSError` if the kernel does not allow it.

    Args:
      rules: `ADDRESS/MASK/PORT/PASSES` as integers, with port 0 for any. The first match wins; the default is to pass.
    """
    with OwnedFd(os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as group_fd:
        protocols = (_TCP, _UDP) if OFFLINE in rules else (_ICMP, _TCP, _UDP)
        bpf.attach(group_fd, _only_protocols(protocols), kind=_TYPE_CGROUP_SOCK, place=_SOCK_CREATE)
        with OwnedFd(bpf.make_lru_map(HEARD_COUNT_MAX)) as heard_fd:
            for place, steps in _programs(rules, heard_fd).items():
                bpf.attach(group_fd, steps, kind=_TYPE_CGROUP_SOCK_ADDR, place=place)


def suspend(parent: str, *, is_suspended: bool) -> None:
    """Deny every destination below the parent of a restricted cgroup, or undo that. Idempotent. Raises `OSError`."""
    with OwnedFd(os.open(parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as parent_fd:
        for place in (_CONNECT4, _SENDMSG4):
            program_id = bpf.attached_id(parent_fd, place=place)
            if is_suspended and not program_id:
                bpf.attach(parent_fd, _REFUSE, kind=_TYPE_CGROUP_SOCK_ADDR, place=place)
            elif program_id and not is_suspended:
                bpf.detach(parent_fd, program_id, place=place)


def _only_protocols(protocols: tuple[int, ...]) -> list[bpf.Step]:
    return [
        (0x61, 2, 1, 12, 0),  # r2 = the protocol, of struct bpf_sock
        *((0x15, 2, 0, len(protocols) + 1 - index, protocol) for index, protocol in enumerate(protocols)),  # pass
        *_REFUSE,
        *_PASS,
    ]


def _programs(rules: list[str], heard_fd: int) -> dict[int, list[bpf.Step]]:
    check = [step for rule in rules for step in _rule(*map(int, rule.split("/")))] + _PASS
    key = [
        (0x85, 0, 0, 0, 5),  # r8 = bpf_ktime_get_ns() >> 30
        (0x77, 0, 0, 0, 30),
        (0xBF, 8, 0, 0, 0),
        (0x63, 10, 6, -8, 0),  # address and port, on the stack
        (0x63, 10, 7, -4, 0),
        (0x18, 1, 1, 0, heard_fd),  # r1 = the map of recent senders (two instructions)
        (0x00, 0, 0, 0, 0),
        (0xBF, 2, 10, 0, 0),  # r2 = address of that key
        (0x07, 2, 0, 0, -8),
    ]
    note = [
        (0x07, 8, 0, 0, HEARD_S),  # expiry time, on the stack
        (0x7B, 10, 8, -16, 0),
        (0xBF, 3, 10, 0, 0),  # r3 = address of that value
        (0x07, 3, 0, 0, -16),
        (0xB7, 4, 0, 0, 0),
        (0x85, 0, 0, 0, 2),  # bpf_map_update_elem(r1, r2, r3, BPF_ANY)
    ]
    pass_if_heard = [
        (0x85, 0, 0, 0, 1),  # r0 = bpf_map_lookup_elem(r1, r2)
        (0x15, 0, 0, 2 + len(_PASS), 0),  # if there is an entry
        (0x79, 0, 0, 0, 0),
        (0x2D, 8, 0, len(_PASS), 0),  # and it has not expired
        *_PASS,
    ]
    return {
        _CONNECT4: [*_READ_PLACE, *check],
        _SENDMSG4: [*_READ_PLACE, *key, *pass_if_heard, *check],
        _RECVMSG4: [*_READ_PLACE, *key, *note, *_PASS],
        _CONNECT6: _REFUSE,
        _SENDMSG6: _REFUSE,
    }


def _rule(address: int, mask: int, port: int, passes: int) -> list[bpf.Step]:
    """Return the instructions that exit with a verdict if the rule matches."""
    rest = _PASS if passes else _REFUSE
    if port:
        rest = [(0x56, 7, 0, len(rest), port), *rest]  # if w7 != port: next rule
    # if w6 & mask != address: next rule
    return [(0xBC, 2, 6, 0, 0), (0x54, 2, 0, 0, mask), (0x56, 2, 0, len(rest), address), *rest]
