"""Makes the kernel drop what arrives for a socket, which keeps its port.

Sources: socket(7); Linux, include/uapi/linux/tcp.h (struct tcp_md5sig) and sock_diag.h.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterable
from ipaddress import IPv4Network

from formation.core.linux.syscalls import FilterProgram

_SO_ATTACH_FILTER, _SO_DETACH_FILTER, _SO_MEMINFO = 26, 27, 55
_TCP_MD5SIG_EXT, _HAS_PREFIX, _KEY_SIZE_BYTES = 32, 1, 16
_DROP_ALL = FilterProgram((0x06, 0, 0, 0))
_EVERYONE = IPv4Network("0.0.0.0/0")
# The counters up to SK_MEMINFO_DROPS.
_DROPS = struct.Struct("=32xI")
# The socket does not have the option, or the kernel does not offer it.
_NOT_SET = (errno.ENOENT, errno.ENOPROTOOPT, errno.EOPNOTSUPP)


def attach_filter(sock: socket.socket, program: FilterProgram) -> None:
    """Drop the packets that a program does not accept. Raises `OSError`."""
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, bytes(program))


def block(sock: socket.socket) -> None:
    """Block an IPv4 TCP listener or UDP socket. Idempotent. Raises `OSError`."""
    try:
        attach_filter(sock, _DROP_ALL)
    except PermissionError:
        # Newer kernels let only root filter TCP.
        block_clients(sock, (_EVERYONE,))


def block_clients(listener: socket.socket, networks: Iterable[IPv4Network]) -> None:
    """Block some clients of a TCP listener, by requiring a signature (RFC 2385) whose key they lack. Raises `OSError`."""
    for network in networks:
        listener.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, _key(network, os.urandom(_KEY_SIZE_BYTES)))


def drop_count(sock: socket.socket) -> int:
    """Return how many packets for a socket the kernel has dropped. Raises `OSError`."""
    return int(_DROPS.unpack(sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, _DROPS.size))[0])


def unblock(sock: socket.socket) -> None:
    """Undo `block`, if it was called. Raises `OSError`."""
    for option in (
        (socket.SOL_SOCKET, _SO_DETACH_FILTER, bytes(4)),
        (socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, _key(_EVERYONE, b"")),
    ):
        try:
            sock.setsockopt(*option)
        except OSError as exc:
            if exc.errno not in _NOT_SET:
                raise


def _key(network: IPv4Network, key: bytes) -> bytes:
    """Encode the key for a network. An empty one removes it."""
    address = struct.pack("=H2x4s", socket.AF_INET, network.network_address.packed)
    return struct.pack("=128sBBH4x80s", address, _HAS_PREFIX, network.prefixlen, len(key), key)
