"""What a hypervisor controls of a disk that is being restored: its requests to the node, and the end of the file."""

import os
import socket
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import trio

from formation.backup.incomplete_disk import IncompleteDisk, Trailer, create_incomplete, trailer_of
from formation.core.errors import DecodeError
from formation.vmm.hypervisor.process.disk_meter import measure_disks
from formation.vmm.hypervisor.process.layout import RESTORE_SOCKET, disk_file
from formation.vmm.hypervisor.process.vm_directory import VmDirectory
from formation.vmm.hypervisor.qemu import nbd
from formation.vmm.hypervisor.qemu.nbd.incomplete import DATA_WAIT_S_MAX, DiskServer
from tests.fuzz.documents import refusing
from tests.runner.virtual_time import virtual_time
from tests.unit.vmm.machines import VM

PRESENT, MISSING = b"here" * 512, b"\xa5\x5a\xc3\x3c" * 512
"""The halves of the disk. The second never arrives."""
SIZE_BYTES = len(PRESENT + MISSING)
_SENT_SIZE_MAX_BYTES = 4096


def _request(command, at, size_bytes):
    return nbd.REQUEST.pack(nbd.REQUEST_MAGIC, 0, command, 1, at, size_bytes)


REQUESTS = b"".join(
    (
        bytes(4) + nbd.OPTION.pack(nbd.OPTION_MAGIC, nbd.Option.GO, 10) + b"\0\0\0\4root\0\0",
        _request(nbd.Command.READ, 1024, 16),
        _request(nbd.Command.READ, len(PRESENT) - 8, 64),
        _request(nbd.Command.WRITE, 8, 3) + b"one",
        _request(nbd.Command.WRITE, SIZE_BYTES - 3, 3) + b"two",
        _request(nbd.Command.WRITE_ZEROES, 64, 64),
        _request(nbd.Command.TRIM, 128, 64),
        _request(nbd.Command.FLUSH, 0, 0),
    )
)


def _valid_trailer():
    with TemporaryDirectory() as name:
        create_incomplete(path := Path(name, "disk"), Trailer(bytes(16), SIZE_BYTES), {0: 1})
        return path.read_bytes()[SIZE_BYTES:]


TRAILER = _valid_trailer()


@contextmanager
def _disk(trailer):
    with TemporaryDirectory(dir="/dev/shm") as name:
        (path := Path(name, VM, disk_file("root"))).parent.mkdir()
        path.write_bytes(PRESENT + MISSING + trailer)
        yield path


async def _need(_restore_id, offset, size_bytes, _is_write):
    if offset + size_bytes > len(PRESENT):
        await trio.sleep_forever()
    return True


async def _exchange(folder, requests, pid):
    with folder.listen(RESTORE_SOCKET) as listener, socket.socket(socket.AF_UNIX) as client:
        client.connect(str(folder.path / RESTORE_SOCKET))
        client.sendall(requests[:_SENT_SIZE_MAX_BYTES])
        with trio.move_on_after(2 * DATA_WAIT_S_MAX):
            await DiskServer(folder, _need).serve(listener, pid)
        try:
            return client.recv(1 << 20)
        except ConnectionResetError:
            return b""


def take_requests(requests, *, pid=0):
    """No request reads or writes what has not arrived, or reaches the trailer. `pid` is that of the VM's hypervisor."""
    with _disk(TRAILER) as path, virtual_time(0):
        replies = trio.run(_exchange, VmDirectory(path.parents[1], VM), requests, pid or os.getpid())
        content = path.read_bytes()
    assert content[SIZE_BYTES:] == TRAILER
    # A trim may leave zeros.
    assert all(now in (before, 0) for now, before in zip(content[len(PRESENT) : SIZE_BYTES], MISSING, strict=True))
    assert MISSING[:8] not in replies or MISSING[:4] in requests
    if PRESENT[:16] not in replies:
        raise DecodeError("nothing was read")


def _take_trailer(data):
    with _disk(data) as path:
        assert measure_disks(path.parent)["root"].size_bytes <= path.stat().st_size
        if (trailer := trailer_of(path)) is None:
            raise DecodeError("there is no trailer")
        with closing(IncompleteDisk(path, trailer)) as disk:
            assert disk.finish() == (not disk.missing_count)


INCOMPLETE_DISKS = {
    "incomplete disk's requests": (take_requests, (REQUESTS,)),
    "incomplete disk's trailer": (refusing(_take_trailer, OSError), (TRAILER,)),
}
"""Name → (decoder, valid inputs)."""
