"""How the `keeper` is asked, and how it tells addresses of the world in its own network.

Rules: (1) only the standard library: a VM's guard loads this file; (2) a keeper outlives its node's version, so what is asked
here keeps its meaning.

A question is one packet, a JSON list of a verb and its arguments; the answer is `[errno, value]`. Descriptors go with both.
"""

import json
import os
import socket
from typing import Any

ALIAS_PREFIX = bytes.fromhex("fdf0 464d 4e00 0000 0000")
"""Of an IPv6 address whose last six bytes are an IPv4 address and a port of the world."""
TUNNEL_PORT, PROBE_PORT, ALIAS_PORT = 51_820, 51_821, 51_822
"""In its network, UDP: WireGuard's, the node's for probes, and that of all aliases."""
PACKET_SIZE_MAX_BYTES = 64 * 1024
# It answers in a tenth of a millisecond, and the node waits for that; a program that it runs has longer.
ANSWER_DEADLINE_S = 5.0


def alias_of(host: str, port: int) -> str:
    """The address that stands for an IPv4 address and port."""
    return socket.inet_ntop(socket.AF_INET6, ALIAS_PREFIX + socket.inet_aton(host) + port.to_bytes(2))


def behind(alias: bytes) -> tuple[str, int]:
    """The other way round, of its 16 bytes."""
    return socket.inet_ntoa(alias[10:14]), int.from_bytes(alias[14:16])


def connect(door: "str | os.PathLike[str]", *, deadline_s: float = ANSWER_DEADLINE_S) -> socket.socket:
    """A line to the keeper, which stays for as long as somebody has one.

    Raises:
      OSError: there is none.
    """
    # A unix socket's path has 107 bytes at most.
    door_fd = os.open(door, os.O_PATH)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as line:
            line.settimeout(deadline_s)
            line.connect(f"/proc/self/fd/{door_fd}")
            return line.dup()
    finally:
        os.close(door_fd)


def ask(door: "str | os.PathLike[str]", *question: object, fd: int = -1, deadline_s: float = ANSWER_DEADLINE_S) -> Any:
    """What it answers; a descriptor where it gives one.

    Raises:
      OSError: there is none, or what it tried failed so.
    """
    with connect(door, deadline_s=deadline_s) as line:
        socket.send_fds(line, [json.dumps(question).encode()], [fd] if fd >= 0 else [])
        data, fds, _, _ = socket.recv_fds(line, PACKET_SIZE_MAX_BYTES, 1)
        # Until it has closed its own copy.
        line.recv(1)
    if fds:
        os.set_inheritable(fds[0], False)
        return fds[0]
    if not data:
        raise ConnectionResetError(0, "the keeper of the mesh has ended")
    number, value = json.loads(data)
    if number:
        raise OSError(number, value)
    return value
