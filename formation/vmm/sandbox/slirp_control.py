"""Adds and removes the port forwards of a running slirp4netns, whose API socket has no name any more (see `slirp`)."""

from __future__ import annotations

import errno
import socket
import sys
from collections.abc import Iterable
from contextlib import suppress

import msgspec

from formation.core.linux.syscalls import OwnedFd, pidfd_getfd
from formation.net.lease import Forward
from formation.vmm.sandbox import slirp

_FD_SIZE_BYTES = 4


class _Entry(msgspec.Struct, frozen=True):
    id: int
    proto: str
    host_addr: str
    host_port: int


class _Listing(msgspec.Struct, frozen=True):
    entries: tuple[_Entry, ...]


def set_forward(pidfds: Iterable[int], forward: Forward, is_wanted: bool) -> bool:
    """Add or remove a forward, and return False if its port is taken. Idempotent. Blocks. Raises `OSError`.

    Args:
      pidfds: the VM's processes, one of which is slirp4netns.
    """
    port = forward.port
    with OwnedFd(_find_api_socket(pidfds)) as fd:
        path = f"/proc/self/fd/{fd}"
        try:
            listing = msgspec.json.decode(slirp.request(path, {"execute": "list_hostfwd"}), type=_Listing)
        except msgspec.DecodeError as exc:
            raise OSError(errno.EPROTO, f"{slirp.PROGRAM} did not list its ports") from exc
        listener = port.transport, forward.address, port.host_port
        if found := [each.id for each in listing.entries if (each.proto, each.host_addr, each.host_port) == listener]:
            slirp.request(path, {"execute": "remove_hostfwd", "arguments": {"id": found[0]}})
        return not is_wanted or slirp.add_forward(path, *listener, guest=(forward.guest_address, port.guest_port))


def _find_api_socket(pidfds: Iterable[int]) -> int:
    flags = socket.MSG_PEEK | socket.MSG_DONTWAIT | socket.MSG_CMSG_CLOEXEC
    for pidfd in pidfds:
        with suppress(OSError), OwnedFd(pidfd_getfd(pidfd, slirp.KEEPER_FD)) as fd:
            with socket.fromfd(fd, socket.AF_UNIX, socket.SOCK_DGRAM) as keeper:
                _, attached, _, _ = keeper.recvmsg(1, socket.CMSG_LEN(_FD_SIZE_BYTES), flags)
            for level, kind, data in attached:
                if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                    return int.from_bytes(data, sys.byteorder)
    raise OSError(errno.ESRCH, f"the node cannot access {slirp.PROGRAM}; in a container, it needs the capability SYS_PTRACE")
