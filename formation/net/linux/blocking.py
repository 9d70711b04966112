"""Makes the kernel drop everything that arrives for an IPv4 socket, which keeps its port.

Sources: socket(7); Linux, include/uapi/linux/tcp.h (struct tcp_md5sig).
"""

from __future__ import annotations

import errno
import os
import socket
import struct

from formation.core.linux.syscalls import FilterProgram

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_TCP_MD5SIG_EXT, _HAS_PREFIX, _KEY_SIZE_BYTES = 32, 1, 16
_DROP_ALL = FilterProgram((0x06, 0, 0, 0))
# The socket does not have the option, or the kernel does not offer it.
_NOT_SET = (errno.ENOENT, errno.ENOPROTOOPT, errno.EOPNOTSUPP)


def block(sock: socket.socket) -> None:
    """Block a TCP listener or a UDP socket. Idempotent. Raises `OSError`."""
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, bytes(_DROP_ALL))
    except PermissionError:
        # Newer kernels let only root filter TCP. Anyone may require a signature (RFC 2385) whose key no client has.
        sock.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, _key_for_all(os.urandom(_KEY_SIZE_BYTES)))


def unblock(sock: socket.socket) -> None:
    """Undo `block`, if it was called. Raises `OSError`."""
    for option in ((socket.SOL_SOCKET, _SO_DETACH_FILTER, bytes(4)), (socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, _key_for_all(b""))):
        try:
            sock.setsockopt(*option)
        except OSError as exc:
            if exc.errno not in _NOT_SET:
                raise


def _key_for_all(key: bytes) -> bytes:
    """Encode the key for 0.0.0.0/0. An empty one removes it."""
    return struct.pack("=H126xBBH4x80s", socket.AF_INET, _HAS_PREFIX, 0, len(key), key)
