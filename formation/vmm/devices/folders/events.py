"""Forwards the host's inotify events to a guest, for the files and directories that its programs watch.

virtio-fs has no such notifications. The guest reports each watch (`pack/guest/host/watches.c`), this node watches the same
inode, and the guest replays the events without touching the folder. Requests come from the guest, so they are untrusted.

| message | content, little-endian |
|---|---|
| request | the watch's number (i32), the path's size (u32), the inode (u64), since when in seconds (i64), `SHARE/PATH` |
| event | `struct inotify_event` with the guest's number; a mask of 0 confirms that this node watches |

Source: inotify(7).
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import structlog
import trio

from formation.core.errors import DecodeError, FormationError
from formation.core.linux.syscalls import OwnedFd, libc, open_beneath, open_real_path, reaching_as
from formation.core.model.guest_exec import Frame, Kind, Program
from formation.pack.guest import AGENT_PROGRAM, console_line_program
from formation.vmm.guest.agent import GuestProgram
from formation.vmm.hypervisor.hardware import Share
from formation.vmm.hypervisor.interface import BootedVm
from formation.vmm.sandbox.preload import is_same_inode

log = structlog.get_logger(__name__)

# For each VM; also at most half of what the host allows a user.
WATCH_COUNT_MAX = 65536
HOST_LIMIT_FILE = Path("/proc/sys/fs/inotify/max_user_watches")
PATH_SIZE_MAX_BYTES = 4096
# The entries of one directory that are checked for changes from before its watch began.
SCANNED_COUNT_MAX = 100_000
# The guest's clock may be ahead by this much.
CLOCK_SLACK_S = 1
# Writes to one file are merged into one event while this passes.
BATCH_PAUSE_S = 0.05
RETRY_S_MIN, RETRY_S_MAX = 1.0, 60.0
# The guest is busy with its scan meanwhile.
REPORT_TIMEOUT_S = 60.0
_READ_SIZE_BYTES = 64 * 1024
_REQUEST, _EVENT = struct.Struct("<iIQq"), struct.Struct("<iIII")
CLOSE_WRITE, CREATE, OVERFLOW, IGNORED, IS_DIRECTORY = 0x8, 0x100, 0x4000, 0x8000, 0x4000_0000
# All but IN_ACCESS, IN_OPEN and IN_CLOSE_NOWRITE.
_CHANGES = 0xFCE


class Request(NamedTuple):
    """A guest's request to watch a file or directory."""

    number: int
    inode: int
    since_s: int
    share: str
    path: bytes


def take_requests(buffer: bytearray) -> Iterator[Request]:
    """Remove the complete requests from a buffer. Raises `DecodeError`."""
    while len(buffer) >= _REQUEST.size:
        number, size, inode, since_s = _REQUEST.unpack_from(buffer)
        if size > PATH_SIZE_MAX_BYTES:
            raise DecodeError("the path of a watch is too long")
        if len(buffer) < (end := _REQUEST.size + size):
            return
        share, _, path = bytes(buffer[_REQUEST.size : end]).partition(b"/")
        del buffer[:end]
        yield Request(number, inode, since_s, share.decode(errors="replace"), path or b".")


def encode_event(number: int, mask: int, name: bytes = b"", cookie: int = 0) -> bytes:
    """Encode an event. Its name is padded as the kernel does."""
    size = name and (len(name) // _EVENT.size + 1) * _EVENT.size
    return _EVENT.pack(number, mask, cookie, size or 0) + name.ljust(size or 0, b"\0")


class Watches:
    """The host's watches for one guest. Raises `OSError` if the user has too many inotify instances."""

    def __init__(self, shares: Mapping[str, Share], *, lost_s: float = float("inf")) -> None:
        self._shares, self._lost_s = shares, lost_s
        self._numbers: dict[int, set[int]] = {}
        """The guest's numbers by watch descriptor. Two folders can contain the same inode."""
        self.count_max = min(WATCH_COUNT_MAX, int(HOST_LIMIT_FILE.read_text()) // 2)
        self._left_count = self.count_max
        self.is_full = False
        self.read_s = time.time()
        """When the kernel's queue was last known to be complete."""
        self.fd = libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self.fd < 0:
            raise OSError(ctypes.get_errno(), "inotify_init1")

    def close(self) -> None:
        """End all watches."""
        os.close(self.fd)

    def add(self, request: Request) -> bytes:
        """Watch, and return the confirmation and events for what has changed since the guest's watch began. Blocks."""
        share = self._shares.get(request.share)
        self.is_full |= self._left_count <= 0
        if share is None or share.owners is None or self._left_count <= 0 or b"\0" in request.path:
            return b""
        try:
            with reaching_as(share.owners.user, share.owners.groups):
                with OwnedFd(open_real_path(str(share.path))) as root_fd:
                    fd = os.dup(root_fd) if os.path.isfile(root_fd) else open_beneath(root_fd, request.path)
                try:
                    is_same = is_same_inode(os.fstat(fd).st_ino, seen=request.inode)
                    return self._watch(request, f"/proc/self/fd/{fd}") if is_same else b""
                finally:
                    os.close(fd)
        except OSError as exc:
            self.is_full |= exc.errno == errno.ENOSPC
            return b""

    def _watch(self, request: Request, path: str) -> bytes:
        if (descriptor := libc.inotify_add_watch(self.fd, path.encode(), _CHANGES)) < 0:
            raise OSError(ctypes.get_errno(), "inotify_add_watch")
        numbers = self._numbers.setdefault(descriptor, set())
        if request.number not in numbers:
            self._left_count -= 1
        numbers.add(request.number)
        events, since_s = [encode_event(request.number, 0)], min(request.since_s, self._lost_s) - CLOCK_SLACK_S
        with suppress(OSError), os.scandir(os.fsencode(path)) as entries:
            for entry in islice(entries, SCANNED_COUNT_MAX):
                with suppress(OSError):
                    if entry.stat(follow_symlinks=False).st_ctime >= since_s:
                        masks = (CREATE | IS_DIRECTORY,) if entry.is_dir(follow_symlinks=False) else (CREATE, CLOSE_WRITE)
                        events += (encode_event(request.number, mask, entry.name) for mask in masks)
        return b"".join(events)

    def read(self) -> bytes:
        """Return waiting events for the guest. Raises `OSError` if the kernel has dropped some."""
        try:
            data = os.read(self.fd, _READ_SIZE_BYTES)
        except BlockingIOError:
            return b""
        events, at = [], 0
        while at < len(data):
            descriptor, mask, cookie, size = _EVENT.unpack_from(data, at)
            name = data[at + _EVENT.size : (at := at + _EVENT.size + size)].rstrip(b"\0")
            if mask & OVERFLOW:
                raise OSError(errno.EOVERFLOW, "too many events")
            events += [encode_event(number, mask, name, cookie) for number in self._numbers.get(descriptor, ())]
            if mask & IGNORED:
                self._left_count += len(self._numbers.pop(descriptor, ()))
        if len(data) < _READ_SIZE_BYTES // 2:
            self.read_s = time.time()
        return b"".join(events)


async def forward_events(vm: BootedVm, find_shares: Callable[[], Awaitable[Mapping[str, Share]]]) -> None:
    """Serve a guest's watches until cancelled. After a failure, the guest requests all of them again."""
    lost_s, pause_s = float("inf"), RETRY_S_MIN
    while True:
        began_s, watches = trio.current_time(), None
        try:
            with closing(watches := Watches(await find_shares(), lost_s=lost_s)):
                async with vm.agent.start(Program(arguments=(AGENT_PROGRAM, "watches"))) as program:
                    await _serve(vm, program, watches)
        except* (FormationError, OSError) as group:
            log.debug("vm.folder_events_ended", vm_id=vm.vm_id, error=str(group.exceptions[0]))
            is_overflow = any(isinstance(exc, OSError) and exc.errno == errno.EOVERFLOW for exc in group.exceptions)
            lost_s = watches.read_s if watches is not None and is_overflow else float("inf")
        pause_s = RETRY_S_MIN if trio.current_time() - began_s > RETRY_S_MAX else min(pause_s * 2, RETRY_S_MAX)
        await trio.sleep(pause_s)


async def _serve(vm: BootedVm, program: GuestProgram, watches: Watches) -> None:
    # No event may be read before its watch is known, and messages must stay whole.
    lock, buffer = trio.Lock(), bytearray()

    async def send_events() -> None:
        while True:
            await trio.lowlevel.wait_readable(watches.fd)
            async with lock:
                await program.send(Frame(Kind.DATA, watches.read()))
            await trio.sleep(BATCH_PAUSE_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send_events)
        while (frame := await program.receive()).kind is not Kind.EXIT:
            buffer += frame.data if frame.kind is Kind.DATA else b""
            for request in take_requests(buffer):
                was_full = watches.is_full
                async with lock:
                    await program.send(Frame(Kind.DATA, await trio.to_thread.run_sync(watches.add, request)))
                if watches.is_full and not was_full:
                    nursery.start_soon(_report_limit, vm, watches.count_max)
        nursery.cancel_scope.cancel()


async def _report_limit(vm: BootedVm, count_max: int) -> None:
    """The service's further watches succeed, so it cannot tell its owner that they miss the host's changes."""
    hint = "let the app scan its folders periodically"
    if count_max < WATCH_COUNT_MAX:
        hint = f"set fs.inotify.max_user_watches=1048576 on the host and restart the service, or {hint}"
    log.warning("vm.too_many_watches", vm_id=vm.vm_id, hint=hint)
    text = f"the host cannot watch more directories, so inotify misses its changes in some; {hint}"
    with suppress(FormationError, trio.TooSlowError):
        await vm.agent.run(console_line_program(text), timeout_s=REPORT_TIMEOUT_S)
