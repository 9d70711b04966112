"""Restricts the addresses that a VM's hypervisor may connect to, with cgroup BPF programs.

Guests reach the network through their hypervisor's sockets (libslirp), so they could otherwise reach whatever the host can.
`reach_rules` defines the permitted addresses. Responses to clients of published ports are allowed. IPv6 is denied, because
guests use it only on the mesh. Only TCP, UDP and ICMP sockets can be created; ICMP is not filtered, so `OFFLINE` has none.

The programs check the destination of each connect and sendmsg. Accepted TCP connections need no check. For UDP, another program
records recent senders, to which the VM may reply. A rule can also redirect an address, and replies then seem to come from that
address. Denied destinations are recorded for the VM's owner.

The *file servers* of a VM stay reachable while it is suspended. By default, an NFS server accepts only source ports below 1024.

Source: Linux, include/uapi/linux/bpf.h (struct bpf_sock_addr).
"""

import os
import struct

from formation.core.linux.syscalls import OwnedFd
from formation.vmm.sandbox import bpf

# Recent clients of published UDP ports; the least recently seen is evicted first.
HEARD_COUNT_MAX = 4096
# How long replies are allowed, in units of 2^30 ns, as in NATs (RFC 4787). UDP senders can be forged, so entries expire.
HEARD_S = 120
# Denied destinations, and UDP flows to a redirected address. The least recently used is evicted first.
BLOCKED_COUNT_MAX = REDIRECTED_COUNT_MAX = 256
DENY, PASS = 0, 1
"""The verdicts of a rule. Any other is the address to redirect to."""
OFFLINE = "0/0/0/0"
"""The rule that denies every destination."""
SUSPENDED_FILE = "node/egress-suspended"
"""Without BPF, this file in a VM's directory has the effect of `suspend`."""
RULES_FILE = "node/egress-rules"
"""Unless it is absent or empty, this file has the rules that have replaced those with which the VM started."""
SERVERS_FILE = "node/egress-servers"
"""Has a line `ADDRESS/PORT/IS_NFS` for each file server."""
BLOCKED_FILE = "node/egress-blocked"
"""Without BPF, this file has the result of `read_blocked`, as a sequence of `BLOCKED_ENTRY`."""
BLOCKED_ENTRY = struct.Struct("=IId")
# The kernel's own NFS client begins here too. An attempt fails only for a port on which something listens.
LOW_PORT_MIN, LOW_PORT_COUNT, LOW_PORT_ATTEMPT_COUNT = 665, 359, 4

FileServers = dict[tuple[int, int], bool]
"""For each address and TCP port, whether it belongs to NFS."""

_TYPE_CGROUP_SOCK, _TYPE_CGROUP_SOCK_ADDR = 9, 18
_SOCK_CREATE = 2
_CONNECT4, _CONNECT6, _SENDMSG4, _SENDMSG6, _RECVMSG4 = 10, 11, 14, 15, 19
# Offsets in struct bpf_sock_addr; all values there are in network byte order.
_IP4, _PORT = 4, 24
_PASS: list[bpf.Step] = [(0xB7, 0, 0, 0, 1), (0x95, 0, 0, 0, 0)]
_REFUSE: list[bpf.Step] = [(0xB7, 0, 0, 0, 0), (0x95, 0, 0, 0, 0)]
"""Fails the call with EPERM."""
_ICMP, _TCP, _UDP = 1, 6, 17
_READ_PLACE: list[bpf.Step] = [
    (0xBF, 9, 1, 0, 0),  # r9 = the context
    (0x61, 6, 1, _IP4, 0),  # r6 = the address
    (0xDC, 6, 0, 0, 32),  # - in host byte order
    (0x61, 7, 1, _PORT, 0),  # r7 = the port
    (0xDC, 7, 0, 0, 16),
]
_READ_TIME: list[bpf.Step] = [(0x85, 0, 0, 0, 5), (0x77, 0, 0, 0, 30), (0xBF, 8, 0, 0, 0)]
"""r8 = bpf_ktime_get_ns() >> 30"""
_READ_COOKIE: list[bpf.Step] = [(0xBF, 1, 9, 0, 0), (0x85, 0, 0, 0, 46)]
"""r0 = bpf_get_socket_cookie(r9)"""
_WRITE_ADDRESS: list[bpf.Step] = [(0xDC, 8, 0, 0, 32), (0x63, 9, 8, _IP4, 0)]
"""The call's address = r8"""


def restrict(group: str, rules: list[str]) -> None:
    """Attach the egress rules to a cgroup. Raises `OSError` if the kernel does not allow it.

    Args:
      rules: `ADDRESS/MASK/PORT/VERDICT` as integers, with port 0 for any. The first match wins; the default is to pass.
    """
    with OwnedFd(os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as group_fd:
        protocols = (_TCP, _UDP) if OFFLINE in rules else (_ICMP, _TCP, _UDP)
        bpf.attach(group_fd, _only_protocols(protocols), kind=_TYPE_CGROUP_SOCK, place=_SOCK_CREATE)
    replace_rules(group, rules, {})


def replace_rules(group: str, rules: list[str], servers: FileServers) -> None:
    """Change the rules of a restricted cgroup, and forget its recent senders and denials. Raises `OSError`."""
    with (
        OwnedFd(os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as group_fd,
        OwnedFd(bpf.make_lru_map(HEARD_COUNT_MAX)) as heard_fd,
        OwnedFd(bpf.make_lru_map(BLOCKED_COUNT_MAX)) as blocked_fd,
        OwnedFd(bpf.make_lru_map(REDIRECTED_COUNT_MAX)) as flows_fd,
    ):
        for place, steps in _programs(rules, servers, heard_fd=heard_fd, blocked_fd=blocked_fd, flows_fd=flows_fd).items():
            _replace_program(group_fd, place, steps)


def read_servers(vm_dir: str) -> FileServers:
    """Return a VM's file servers. Raises `OSError`."""
    try:
        with open(f"{vm_dir}/{SERVERS_FILE}", "rb", buffering=0) as file:
            lines = [line.split(b"/") for line in file.read().split()]
    except FileNotFoundError:
        return {}
    return {(int(address), int(port)): is_nfs == b"1" for address, port, is_nfs in lines}


def server_rules(servers: FileServers) -> list[str]:
    """Return the rules that pass file servers."""
    return [f"{address}/{0xFFFF_FFFF}/{port}/{PASS}" for address, port in sorted(servers)]


def read_blocked(group: str) -> list[tuple[int, int, float]]:
    """Return each denied address and port, with the `time.monotonic` of its last attempt. Raises `OSError`."""
    with OwnedFd(os.open(group, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as group_fd:
        program_ids = bpf.attached_ids(group_fd, place=_CONNECT4)
    entries = bpf.read_first_map(program_ids[-1], count_max=BLOCKED_COUNT_MAX) if program_ids else {}
    unpacked = ((struct.unpack("=II", key), ticks) for key, ticks in entries.items())
    return [(address, port, (ticks << 30) / 1e9) for (address, port), ticks in unpacked]


def suspend(parent: str, servers: FileServers, *, is_suspended: bool) -> None:
    """Deny all other destinations below the parent of a restricted cgroup, or undo that. Idempotent. Raises `OSError`."""
    with OwnedFd(os.open(parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as parent_fd:
        exceptions = [step for server in servers for step in _only_for(server, _PASS)]
        for place, steps in ((_CONNECT4, [*_READ_PLACE, *exceptions, *_REFUSE]), (_SENDMSG4, _REFUSE)):
            _replace_program(parent_fd, place, steps if is_suspended else [])


def _replace_program(group_fd: int, place: int, steps: list[bpf.Step]) -> None:
    """While both are attached, a call must pass both."""
    previous = bpf.attached_ids(group_fd, place=place)
    if steps:
        bpf.attach(group_fd, steps, kind=_TYPE_CGROUP_SOCK_ADDR, place=place)
    for program_id in previous:
        bpf.detach(group_fd, program_id, place=place)


def _only_for(server: tuple[int, int], steps: list[bpf.Step]) -> list[bpf.Step]:
    other = bpf.Label("other server")
    address, port = server
    return [(bpf.JUMP_IF_UNEQUAL_32, 6, 0, other, address), (bpf.JUMP_IF_UNEQUAL_32, 7, 0, other, port), *steps, other]


def _bind_low_port() -> list[bpf.Step]:
    """The attempts after a successful one have no effect."""
    attempt: list[bpf.Step] = [
        (0x85, 0, 0, 0, 7),  # r0 = a random port, in network byte order
        (0x94, 0, 0, 0, LOW_PORT_COUNT),
        (0x04, 0, 0, 0, LOW_PORT_MIN),
        (0xDC, 0, 0, 0, 16),
        (0x6B, 10, 0, -14, 0),
        (0xBF, 1, 9, 0, 0),
        (0xBF, 2, 10, 0, 0),
        (0x07, 2, 0, 0, -16),
        (0xB7, 3, 0, 0, 16),
        (0x85, 0, 0, 0, 64),  # bpf_bind(r1, r2, r3)
    ]
    # A struct sockaddr_in with AF_INET and no address, on the stack.
    return [(0x7A, 10, 0, -16, 2), (0x7A, 10, 0, -8, 0), *attempt * LOW_PORT_ATTEMPT_COUNT]


def _only_protocols(protocols: tuple[int, ...]) -> list[bpf.Step]:
    allowed = bpf.Label("allowed")
    return [
        (0x61, 2, 1, 12, 0),  # r2 = the protocol, of struct bpf_sock
        *((bpf.JUMP_IF_EQUAL, 2, 0, allowed, protocol) for protocol in protocols),
        *_REFUSE,
        allowed,
        *_PASS,
    ]


def _programs(
    rules: list[str], servers: FileServers, *, heard_fd: int, blocked_fd: int, flows_fd: int
) -> dict[int, list[bpf.Step]]:
    parsed = [tuple(map(int, rule.split("/"))) for rule in rules]
    check = [*_find_verdict(parsed), *_apply_verdict(blocked_fd)]
    note_heard: list[bpf.Step] = [*_READ_TIME, (0x07, 8, 0, 0, HEARD_S), *_store(heard_fd, key=6, value=8)]
    note_flow = [*_READ_COOKIE, *_store(flows_fd, key=0, value=6)]
    targets = sorted({verdict for *_, verdict in parsed} - {DENY, PASS})
    restore_sender = [step for target in targets for step in _restore_sender(target, flows_fd=flows_fd)]
    bind = [step for server, is_nfs in servers.items() if is_nfs for step in _only_for(server, [*_bind_low_port(), *_PASS])]
    return {
        _CONNECT4: [*_READ_PLACE, *bind, *check, *_WRITE_ADDRESS, *_PASS],
        _SENDMSG4: [*_READ_PLACE, *_pass_if_heard(heard_fd), *check, *note_flow, *_WRITE_ADDRESS, *_PASS],
        _RECVMSG4: [*_READ_PLACE, *note_heard, *restore_sender, *_PASS],
        _CONNECT6: _REFUSE,
        _SENDMSG6: _REFUSE,
    }


def _find_verdict(rules: list[tuple[int, ...]]) -> list[bpf.Step]:
    """Return the instructions that put the verdict of the first matching rule into r8."""
    found = bpf.Label("found")
    steps: list[bpf.Step] = []
    for address, mask, port, verdict in rules:
        next_rule = bpf.Label("next rule")
        steps += [(0xBC, 2, 6, 0, 0), (0x54, 2, 0, 0, mask)]  # w2 = w6 & mask
        steps.append((bpf.JUMP_IF_UNEQUAL_32, 2, 0, next_rule, address))
        if port:
            steps.append((bpf.JUMP_IF_UNEQUAL_32, 7, 0, next_rule, port))
        steps += [(0xB4, 8, 0, 0, verdict), (bpf.JUMP, 0, 0, found, 0), next_rule]  # w8 = verdict
    return [*steps, (0xB4, 8, 0, 0, PASS), found]


def _apply_verdict(blocked_fd: int) -> list[bpf.Step]:
    """Return the instructions that pass or deny a call by the verdict in r8. Only a redirected call gets past them."""
    not_passed, redirected = bpf.Label("not passed"), bpf.Label("redirected")
    return [
        (bpf.JUMP_IF_UNEQUAL_32, 8, 0, not_passed, PASS),
        *_PASS,
        not_passed,
        (bpf.JUMP_IF_UNEQUAL_32, 8, 0, redirected, DENY),
        *_READ_TIME,
        *_store(blocked_fd, key=6, value=8),
        *_REFUSE,
        redirected,
    ]


def _pass_if_heard(heard_fd: int) -> list[bpf.Step]:
    not_heard = bpf.Label("not heard")
    return [
        *_READ_TIME,
        *_look_up(heard_fd, key=6),
        (bpf.JUMP_IF_EQUAL, 0, 0, not_heard, 0),  # if there is an entry
        (0x79, 0, 0, 0, 0),
        (bpf.JUMP_IF_ABOVE_REGISTER, 8, 0, not_heard, 0),  # and it has not expired
        *_PASS,
        not_heard,
    ]


def _restore_sender(target: int, *, flows_fd: int) -> list[bpf.Step]:
    """Return the instructions that give a reply from a redirection's target the address that the socket has sent to."""
    done = bpf.Label("done")
    return [
        (bpf.JUMP_IF_UNEQUAL_32, 6, 0, done, target),
        *_READ_COOKIE,
        *_look_up(flows_fd, key=0),
        (bpf.JUMP_IF_EQUAL, 0, 0, done, 0),  # if there is an entry
        (0x79, 8, 0, 0, 0),  # r8 = that address
        *_WRITE_ADDRESS,
        done,
    ]


def _look_up(map_fd: int, *, key: int) -> list[bpf.Step]:
    return [*_map_arguments(map_fd, key), (0x85, 0, 0, 0, 1)]  # r0 = bpf_map_lookup_elem(r1, r2)


def _store(map_fd: int, *, key: int, value: int) -> list[bpf.Step]:
    """`key` and `value` are the numbers of registers."""
    return [
        *_map_arguments(map_fd, key),
        (0x7B, 10, value, -16, 0),  # the value, on the stack
        (0xBF, 3, 10, 0, 0),  # r3 = address of that value
        (0x07, 3, 0, 0, -16),
        (0xB7, 4, 0, 0, 0),
        (0x85, 0, 0, 0, 2),  # bpf_map_update_elem(r1, r2, r3, BPF_ANY)
    ]


def _map_arguments(map_fd: int, key: int) -> list[bpf.Step]:
    return [
        (0x63, 10, key, -8, 0),  # the low half of that register and the port, on the stack
        (0x63, 10, 7, -4, 0),
        (0x18, 1, 1, 0, map_fd),  # r1 = the map (two instructions)
        (0x00, 0, 0, 0, 0),
        (0xBF, 2, 10, 0, 0),  # r2 = address of that key
        (0x07, 2, 0, 0, -8),
    ]
